"""Figures of ACCO."""
