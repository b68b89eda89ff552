"""The code, initial states and averaging weights that a live run takes from the simulator."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from decentral.algorithm import Algorithm
from decentral.apps.live.job import Code
from decentral.apps.live.kernels import export
from decentral.apps.live.replay import Elements
from decentral.problem import Problem
from decentral.protocol import (
    Environment,
)
from decentral.simulation.setup import replay_setup
from decentral.simulation.simulation import Simulation
from decentral.simulation.weights import with_objective_weights
from decentral.trace.groups import Groups
from decentral.trace.ops import AVERAGE, Op
from decentral.trace.trace import Trace


def _one_event(ops: Sequence[Op], n: int, table: tuple = ([0], [0], [1.0]), seed: int = 0) -> Trace:
    return Trace.from_arrays(
        [1.0], [0], [[0] * 4], n_workers=n, ops=ops, seed=seed, groups=Groups.of([table])
    )


def at_start(
    ops: Sequence[Op], problem: Problem, algorithm: Algorithm, environment: Environment, seed: int
) -> tuple[Code, Elements, dict[str, Any]]:
    """Prepare the code and the initial states with which the processes of a live run start.

    Both are taken from a simulation of the same run, which is set up but not executed. ``ops`` lists the types of events
    that can occur in the run.

    Returns:
        A tuple ``(code, states, shapes)``.

        * ``code`` holds the serialized JAX functions that execute the events.
        * ``states`` holds the initial state of each worker and server.
        * ``shapes`` gives the array shapes of the states, gradients and messages.
    """
    # Setting up a simulation requires events. The real ones are not known yet, so one event of the type ops[0] stands in.
    trace = _one_event(ops, problem.n_workers, seed=seed)
    is_external = bool(problem.untraceable_reason)
    executor = "sequential" if is_external else "batched"
    start = Simulation(replay_setup(trace, problem, algorithm, environment=environment, executor=executor))
    context = start.context
    if is_external and algorithm.feedback is None:
        context = context._replace(gradient=start.program.problem.portable_oracle())
    return export(start.program, context, start.elements), states_of(start), start.elements


def states_of(simulation: Simulation) -> Elements:
    """Return the current state of each worker and server of a simulation, as separate lists of arrays."""
    executor = simulation.executor
    held = [bank for bank in ("worker", "server") if bank in executor.layout.state_banks]
    banks = {bank: jax.tree.leaves(executor.states(bank=bank)) for bank in held}
    return {
        (bank, number): list(map(np.array, state))
        for bank, leaves in banks.items()
        for number, state in enumerate(zip(*leaves, strict=True))
    }


def averaging_weights(of_workers: np.ndarray | None, n: int, table: tuple) -> list[float]:
    """Return the coefficients for averaging the workers' models when the objective weights the workers unequally.

    As in the simulator, each original coefficient is multiplied by its worker's weight in the objective. The products are
    then rescaled to have the same sum as the original coefficients.

    Args:
        of_workers: The weight of each worker in the objective. With None, the original coefficients are returned.
        n: The number of workers.
        table: The original average, as three lists ``(receivers, senders, coefficients)``.
    """
    if of_workers is None:
        return table[2]
    return (
        with_objective_weights(_one_event([AVERAGE], n, table), of_workers)
        .groups.weight[len(table[2]) :]
        .tolist()
    )
