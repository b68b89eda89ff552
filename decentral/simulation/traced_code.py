"""One program that contains all the code of an algorithm which a run executes."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import ClosedJaxpr

from decentral._internal.pytrees import PyTree
from decentral.algorithm.base import has_model_priority
from decentral.executor import instructions
from decentral.executor.evaluation import model_view
from decentral.executor.program import ExecutionContext
from decentral.executor.start import Start
from decentral.trace.ops import REDUCE, RESET, Op


def traced_code(
    start: Start, run_context: ExecutionContext, shapes: dict[str, PyTree]
) -> ClosedJaxpr:
    """Trace the code of an algorithm's initial state, events and metrics."""
    program = start.program
    worker = np.int32(0)

    def compute(context, elements, elapsed, count, key):
        # The loss is no part of the algorithm, so the point stands in for its gradient.
        context = context._replace(gradient=lambda point, *_: point)
        actor = program.actor(context, elements["worker"], worker, elapsed, count)
        params = start.problems[0].initial(key)
        results = [actor.algorithm.init(params, key)]
        if start.holders.is_served:
            results.append(actor.as_server.init_server(params, key))
        *models, metrics = model_view(actor.algorithm, elements[start.holders.kind], elapsed)
        # This puts the names of the metrics into the program.
        results += [models, [checkpoint_name(value, name) for name, value in metrics.items()]]
        if has_model_priority(actor.algorithm):
            results.append(actor.algorithm.model_priority(elements[start.holders.kind]))
        for op in program.active():
            states = [elements[operand.bank] if operand.reads else None for operand in op.operands]
            workers, times, counts = ([value] * len(states) for value in (worker, elapsed, count))
            if op != RESET:  # It only copies the initial state.
                results.append(
                    program.apply(op, shapes, context, tuple(states), workers, times, counts)
                )
        return results + [_group_event(op, actor, count) for op in program.active_groups()]

    scalars = np.zeros((), start.problems[0].dtype), np.uint32(0), jax.random.key(0)
    return jax.make_jaxpr(compute)(run_context, shapes, *scalars)


def _group_event(op: Op, actor: instructions.Actor, count: jax.Array) -> Any:
    """Return a worker's part of a group event, in which its own message stands for all."""
    if op == REDUCE:
        return instructions.reduce(
            lambda point: point, actor, count, actor.algorithm.query_point(actor.state)
        )
    if op.is_reduction:
        return instructions.step(lambda point: point, actor)
    mine, state = instructions.contribute(actor)
    if actor.neighbors is None:
        return instructions.merge(actor, state, mine, mine)
    arrivals = instructions.Arrivals(mine, jnp.full(len(actor.neighbors), actor.elapsed))
    return instructions.merge(actor, state, arrivals, mine)
