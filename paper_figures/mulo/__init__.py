"""Figures of µLO."""
