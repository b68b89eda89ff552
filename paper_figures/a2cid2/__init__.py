"""Figures of A2CiD2."""
