"""The assignment of random feedback matrices to the workers of a run."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np

from decentral.algorithm import Algorithm
from decentral.random_keys import Draw
from decentral.simulation.pipelines import pipeline_length
from decentral.trace.ops import REQUEST
from decentral.trace.trace import Trace


def feedback_keys(trace: Trace, algorithm: Algorithm, keys: jax.Array) -> jax.Array | None:
    """Return the random key that generates each worker's feedback matrix for direct feedback alignment.

    Depending on the algorithm, the workers of a seed share one matrix, or each has its own. If the run uses optical processing
    units (OPUs), each worker instead uses the matrix of the OPU that serves it.

    The result is None if the algorithm uses backpropagation.
    """
    feedback = algorithm.feedback
    if feedback is None:
        return None
    requested = [code for code, op in enumerate(trace.ops) if op.name == REQUEST.name]
    if feedback.units == "private" and not requested:
        return jax.vmap(lambda key: jax.random.fold_in(key, int(Draw.FEEDBACK)))(keys)
    units = [
        jax.random.fold_in(jax.random.key(replica.seed or 0), int(Draw.FEEDBACK))
        for replica in trace.replicas
    ]
    shared = jnp.repeat(jnp.stack(units), trace.n_workers)
    unit = np.zeros(trace.total_workers, np.uint32)  # The first OPU has the shared matrix.
    if requested:
        requests = trace.operands[np.isin(trace.op, requested)]
        unit[requests[:, 0]] = requests[:, 1]
        if trace.has_stages:  # The last stage of a pipeline requests the projections of all its stages.
            stages = pipeline_length(trace)
            unit = np.repeat(unit[stages - 1 :: stages], stages)
    return jnp.where(jnp.asarray(unit == 0), shared, jax.vmap(jax.random.fold_in)(shared, jnp.asarray(unit)))
