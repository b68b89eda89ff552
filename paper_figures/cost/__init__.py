"""Figures of the cost model."""
