"""Clusters and their parts: devices, compute-time models, link models, faults and random streams.

Import compute models such as :class:`LogNormal` and link models such as :class:`NodeLinks` from
this package. It does not import JAX.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
