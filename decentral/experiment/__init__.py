"""Experiments: the TOML specs that build objects, and the functions that run, compare, tune,
sweep and resume them.
"""
