"""Comparisons of methods on clusters."""
