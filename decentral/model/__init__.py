"""The contract of a trainable model, its adapters for JAX, PyTorch, Flax and Equinox, and the
built-in networks.
"""
