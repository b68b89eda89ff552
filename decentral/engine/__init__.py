"""Traces, the ops that they consist of, and the executors that compute them."""
