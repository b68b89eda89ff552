"""Figures about optical processing units."""
