"""Figures of DADAO."""
