"""The analysis of traced JAX programs, and calls from them to code that JAX cannot trace."""
