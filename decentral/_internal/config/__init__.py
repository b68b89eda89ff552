"""TOML tables and their validation, command-line overrides, parameter grids and plug-ins.

This package does not import JAX.
"""
