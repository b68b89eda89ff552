"""Estimates of the step time, memory, energy and price of training on a real cluster.

The estimates are closed-form NumPy expressions that broadcast over arrays and need no JAX. They describe one synchronous job.
:mod:`decentral.cost` adds the algorithms that run between workers.

Example::

    import decentral
    from decentral import cost

    cluster = cost.of_device(decentral.cluster.device("H100-SXM5"), devices=64, node_size=8, node_bytes_per_s=400e9)
    model = cost.Transformer(layers=32, hidden=4096, heads=32, ffn=14336, vocab=128256, sequence=8192, gated=True, kv_heads=8)
    layout = cost.Layout(dp=64, global_batch=256, micro_batch=1, sharding="zero_3", recompute="full")
    cost.estimate(model, layout, cluster).mfu
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
