"""The code that sets up a run from Python objects, simulates it and returns its result.

This package writes no files.
"""
