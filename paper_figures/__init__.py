"""Figures and tables of papers, one folder per paper, and the claims that they check."""
