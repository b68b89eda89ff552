"""The built-in networks and their layers, in plain JAX."""
