"""Neural networks as problems: layers, architectures, parametrizations, low precision and pipeline stages."""
