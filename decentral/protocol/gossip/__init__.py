"""Asynchronous protocols in which workers talk to their neighbors."""
