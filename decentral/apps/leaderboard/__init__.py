"""The leaderboard, which tunes and ranks many algorithms on several clusters."""
