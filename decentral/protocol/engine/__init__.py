"""The discrete-event simulation: the event loop, and the nodes that it runs."""
