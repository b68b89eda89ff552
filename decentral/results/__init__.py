"""Results, comparisons and the run folders that store them.

Reading a folder does not import JAX.
"""
