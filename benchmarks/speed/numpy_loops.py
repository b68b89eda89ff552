"""A hand-written NumPy loop that trains a logistic regression on a trace, one event at a time.

It is as fast as plain NumPy allows, so it calls no helpers and reuses its buffers. The last
argument of each NumPy function is its output.
"""

from __future__ import annotations

import math

import numpy as np
from numpy import add, divide, dot, exp, float32, multiply, subtract

from decentral import A2CiD2, Trace
from speed.workloads import L2, LEARNING_RATE


def numpy_a2cid2(
    trace: Trace, features: np.ndarray, labels: np.ndarray, algorithm: A2CiD2
) -> np.ndarray:
    """Run A2CiD2 and return the final ``x`` and ``x_tilde``, shape ``(n, 2, d)``."""
    n, samples, d = features.shape
    x = [np.zeros(d, float32) for _ in range(n)]
    x_tilde = [np.zeros(d, float32) for _ in range(n)]
    last_s = [0.0] * n
    gap = np.empty(d, float32)
    worker_features = list(features)
    worker_labels = list(labels)
    scores = np.empty(samples, float32)
    gradient = np.empty(d, float32)
    scratch = np.empty(d, float32)
    learning_rate = float32(LEARNING_RATE)
    l2 = float32(L2)
    one = float32(1)
    scale = float32(-1 / samples)
    alpha = float32(algorithm.alpha)
    alpha_tilde = float32(algorithm.alpha_tilde)
    decay = -2.0 * float(algorithm.eta)
    gradient_op = [op.name for op in trace.ops].index("gradient")

    events = zip(trace.time_s.tolist(), trace.op.tolist(), trace.operands.tolist(), strict=True)
    for now_s, op, (i, j) in events:
        x_i = x[i]
        x_tilde_i = x_tilde[i]
        subtract(x_tilde_i, x_i, gap)
        multiply(gap, float32(0.5 - 0.5 * math.exp(decay * (now_s - last_s[i]))), gap)
        add(x_i, gap, x_i)
        subtract(x_tilde_i, gap, x_tilde_i)
        last_s[i] = now_s
        if op == gradient_op:
            labels_i = worker_labels[i]
            features_i = worker_features[i]
            dot(features_i, x_i, scores)
            multiply(scores, labels_i, scores)
            exp(scores, scores)
            add(scores, one, scores)
            divide(labels_i, scores, scores)
            multiply(scores, scale, scores)
            dot(scores, features_i, gradient)
            multiply(x_i, l2, scratch)
            add(gradient, scratch, gradient)
            multiply(gradient, learning_rate, gradient)
            subtract(x_i, gradient, x_i)
            subtract(x_tilde_i, gradient, x_tilde_i)
        else:
            x_j = x[j]
            x_tilde_j = x_tilde[j]
            subtract(x_tilde_j, x_j, gap)
            multiply(gap, float32(0.5 - 0.5 * math.exp(decay * (now_s - last_s[j]))), gap)
            add(x_j, gap, x_j)
            subtract(x_tilde_j, gap, x_tilde_j)
            last_s[j] = now_s
            subtract(x_i, x_j, gap)
            multiply(gap, alpha_tilde, gradient)
            subtract(x_tilde_i, gradient, x_tilde_i)
            add(x_tilde_j, gradient, x_tilde_j)
            multiply(gap, alpha, gap)
            subtract(x_i, gap, x_i)
            add(x_j, gap, x_j)
    return np.stack([np.stack(x), np.stack(x_tilde)], axis=1)
