"""The executor that stacks the states of all workers and computes independent events together."""
