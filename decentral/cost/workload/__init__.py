"""Descriptions of the work that one gradient of a model takes."""
