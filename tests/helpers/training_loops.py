"""Hand-written training loops that share no code with the executors, for comparison with the
framework adapters.

A loop drives one *replica* per worker, which wraps an ordinary model and optimizer
of some framework:

* ``arrays()`` returns copies of the parameters and of the floating-point statistics, as two
  dictionaries of NumPy arrays.
* ``assign(arrays)`` overwrites some of them.
* ``gradient(batch, key)`` runs a forward and a backward pass in training mode and returns the
  gradient by name.
* ``step(gradient)`` applies SGD with ``LEARNING_RATE`` and ``MOMENTUM``.
"""

import numpy as np

from decentral import (
    SGD,
    AllReduce,
    Cluster,
    DiLoCo,
    Gossip,
    Links,
    Record,
    Rendezvous,
    Rounds,
    simulate,
    topology,
)

LEARNING_RATE, MOMENTUM, LOCAL_STEPS = 0.1, 0.8, 3
OPTIMIZER = {"kind": "sgd", "learning_rate": LEARNING_RATE, "momentum": MOMENTUM}
X = np.random.default_rng(0).normal(1.0, 2.0, size=(96, 6)).astype(np.float32)
DATA = X, (X[:, 0] > 1).astype(np.int32) + (X[:, 1] > 1)
METHODS = [("single", 1), ("all_reduce", 3), ("diloco", 3), ("gossip", 3)]
"""The name of each method, and its number of workers."""


def _mean(dictionaries):
    return {name: np.mean([each[name] for each in dictionaries], 0) for name in dictionaries[0]}


def _gradient(problem, replicas, worker, step):
    (batch,), key = problem.batch(worker, step)
    return replicas[worker].gradient(batch, key)


def _run(problem, algorithm, protocol=None, cluster=None):
    graph = topology.named("complete", n=problem.n_workers)
    result = simulate(
        problem, graph, algorithm, protocol, cluster=cluster, stop=6.5, record=Record(count=1)
    )
    assert result.metrics["gradients"][0, -1] >= 4 * problem.n_workers
    return result


def single(problem, replicas):
    result = _run(problem, SGD(OPTIMIZER), AllReduce())
    for step in range(6):
        replicas[0].step(_gradient(problem, replicas, 0, step))
    return result


def all_reduce(problem, replicas):
    result = _run(problem, SGD(OPTIMIZER), AllReduce())
    for step in range(6):
        gradient = _mean(
            [_gradient(problem, replicas, worker, step) for worker in range(len(replicas))]
        )
        statistics = _mean([replica.arrays()[1] for replica in replicas])
        for replica in replicas:
            replica.step(gradient)
            replica.assign(statistics)
    del replicas[1:]  # The result has one global model.
    return result


def diloco(problem, replicas):
    result = _run(problem, DiLoCo(OPTIMIZER, local_steps=LOCAL_STEPS), Rounds(), Cluster())
    anchor = replicas[0].arrays()[0]
    velocity = dict.fromkeys(anchor, 0.0)
    for step in range(6):
        for worker, replica in enumerate(replicas):
            replica.step(_gradient(problem, replicas, worker, step))
        if (step + 1) % LOCAL_STEPS == 0:
            mean, statistics = map(
                _mean, zip(*(replica.arrays() for replica in replicas), strict=True)
            )
            for name in anchor:
                change = anchor[name] - mean[name]
                velocity[name] = 0.9 * velocity[name] + change
                anchor[name] = anchor[name] - 0.7 * (change + 0.9 * velocity[name])
            for replica in replicas:
                replica.assign(anchor | statistics)
    return result


def exchanged_statistics(current, theirs, sent):
    bounds = {name: [current[name], theirs[name], sent[name]] for name in current}
    return {
        name: np.clip(
            current[name] + (theirs[name] - sent[name]) / 2, np.min(values, 0), np.max(values, 0)
        )
        for name, values in bounds.items()
    }


def gossip(problem, replicas):
    cluster = Cluster(links=Links(latency_s=0.3), speed_sigma=0.2)
    result = _run(problem, Gossip(OPTIMIZER, step_sizes="paper"), Rendezvous(), cluster)
    trace, steps, points, messages = result.trace, [0] * len(replicas), {}, {}
    names = [trace.ops[op].name for op in trace.op]
    assert names.count("exchange_commit") >= 6
    for name, (worker, second, *slots) in zip(names, trace.operands.tolist(), strict=True):
        replica = replicas[worker]
        params, statistics = replica.arrays()
        if name == "gradient_start":
            points[second] = params
        elif name == "gradient_commit":
            replica.assign(points.pop(second))
            gradient = _gradient(problem, replicas, worker, steps[worker])
            replica.assign(params)
            replica.step(gradient)
            steps[worker] += 1
        elif name == "exchange_start":
            other_params, other_statistics = replicas[second].arrays()
            messages[slots[0]] = params, other_params, other_statistics, statistics
            messages[slots[1]] = other_params, params, statistics, other_statistics
        else:
            assert name == "exchange_commit"
            sent, received, their_statistics, sent_statistics = messages.pop(second)
            replica.assign({key: params[key] + (received[key] - sent[key]) / 2 for key in params})
            replica.assign(exchanged_statistics(statistics, their_statistics, sent_statistics))
    return result


def assert_equals_hand_written_loop(method, problem, replicas):
    """Run a method in the simulator and in its loop, compare every worker's arrays, and
    return the result.
    """
    result = globals()[method](problem, replicas)
    for worker, replica in enumerate(replicas):
        found = result.model(worker) | result.model_state(worker)
        params, statistics = replica.arrays()
        assert statistics
        for name, expected in (params | statistics).items():
            np.testing.assert_allclose(found[name], expected, rtol=1e-5, atol=5e-6, err_msg=name)
    return result
