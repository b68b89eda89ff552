"""Protocols in which all workers advance in rounds: gossip rounds, all-reduce and
overlapped all-reduce.
"""
