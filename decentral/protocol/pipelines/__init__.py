"""The protocol in which each worker holds one stage of a model."""
