"""Specs, which describe a run as TOML tables, and the objects that are built from them."""
