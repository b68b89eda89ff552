"""From a cluster and a model to the method that gets there first: see :func:`decentral.plan`.

``question`` is what was asked. ``candidates`` are the ways to train, and what closed forms say of them; ``trials`` simulates one,
``race`` many. ``report`` has words and figure, ``command`` puts it all together.
"""
