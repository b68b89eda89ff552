"""Figures of PETRA."""
