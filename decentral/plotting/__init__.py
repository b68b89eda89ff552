"""Figures of metrics, traces, networks and costs."""

import lazy_loader

# Plotting the metrics of a run folder needs neither JAX nor the code that reads events.
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
