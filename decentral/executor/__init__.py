"""The batched and the sequential executor, which hold a simulation's state and execute its
events, and the choice of one.
"""
