"""Meta-training of learned optimizers with persistent evolution strategies."""
