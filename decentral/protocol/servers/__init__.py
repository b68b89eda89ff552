"""Protocols in which a server, or the root of a tree, holds the global model."""
