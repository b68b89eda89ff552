"""The leaderboard, which tunes and ranks many methods on several clusters: ``python -m paper_figures.leaderboard``.

The names of its modules start with an underscore, because ``decentral figures`` treats all others as figure scripts.
"""
