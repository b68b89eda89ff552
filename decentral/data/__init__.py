"""Data sets, their partition among the workers, and the sampling of mini-batches."""
