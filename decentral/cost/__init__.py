"""Estimates of the step time, memory, energy and price of training on a real cluster.

Use :func:`compare_methods` for the table of ``decentral cost``, and :func:`price` for one method.
Both simulate the events that a run would execute. :func:`estimate` gives one synchronous step in
closed form, without JAX. :func:`plan` converts the throughputs to the hours until a
loss is reached.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
