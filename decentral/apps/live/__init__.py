"""Live runs: real processes that compute, exchange messages and log what they did. See :func:`decentral.live`.

``wire`` carries messages. ``process`` is the event loop of every process, on which ``coordinator`` and ``worker`` build.
``host`` runs the nodes of a message-driven protocol, ``rounds`` implements real collectives, and ``kernels`` does the
arithmetic. ``log`` turns the processes' logs into a trace, and ``replay`` checks it.
"""
