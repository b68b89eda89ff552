"""The messages of a run on their way through links, NICs and lines."""
