"""Optimizers: recipes for optax, learning-rate schedules, µP and learned optimizers."""
