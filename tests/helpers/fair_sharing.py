"""An independent reference implementation of max-min fair sharing."""

import numpy as np


def progressive_filling(uses, capacity):
    """Return the max-min fair rates of flows, given a mask of shape (flows, resources), by
    raising all rates together.
    """
    rates, rising = np.zeros(len(uses)), np.ones(len(uses), bool)
    while rising.any():
        sharers = uses[rising].sum(axis=0)
        spare = np.where(sharers > 0, (capacity - rates @ uses) / np.maximum(sharers, 1), np.inf)
        rates[rising] += spare.min()
        rising &= ~uses[:, spare.argmin()]
    return rates


def reference_finish_s(uses, capacity, links, start_s, sizes):
    """Return the finish times from a fluid simulation that recomputes all rates at every event.

    ``uses`` is a mask of shape (messages, resources). Messages with the same entry in ``links``
    are sent in order.
    """
    left, finish_s, now_s = np.array(sizes, float), np.full(len(links), np.inf), 0.0
    order = np.argsort(start_s, kind="stable")
    while np.isinf(finish_s).any():
        queued = order[np.isinf(finish_s[order]) & (start_s[order] <= now_s)]
        heads = queued[np.unique(links[queued], return_index=True)[1]]
        rates = progressive_filling(uses[heads], capacity)
        ends_s = now_s + left[heads] / rates
        next_s = min(ends_s.min(initial=np.inf), start_s[start_s > now_s].min(initial=np.inf))
        left[heads] -= rates * (next_s - now_s)
        finish_s[heads[ends_s <= next_s + 1e-12]] = now_s = next_s
    return finish_s
