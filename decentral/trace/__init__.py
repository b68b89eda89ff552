"""Traces, which are the timed events of a run, and the types of these events.

This package does not import JAX.
"""
