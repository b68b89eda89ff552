"""Checks that a run uses no feature that only the simulator has."""

from __future__ import annotations

import warnings

import numpy as np

from decentral.apps.live.roles import roles_of
from decentral.cluster import Cluster
from decentral.cluster.faults import Partitions
from decentral.cluster.links import NodeLinks
from decentral.errors import Conflict, InvalidInput
from decentral.protocol import (
    Federated,
    StopAtTime,
)
from decentral.simulation.setup import Setup
from decentral.simulation.shapes import flows, model_state_rule
from decentral.trace.trace import Trace


def check_setup(run: Setup) -> None:
    """Reject a run that cannot be live, and warn if it would differ from its simulation."""
    name, problem, algorithm, environment = run.name, run.problems[0], run.algorithms[0], run.environments[0]
    has_outages = environment.cluster_or_default.faults.outage
    if has_outages and isinstance(run.protocol, Federated) and run.protocol.downloads_on_return(environment):
        warnings.warn(
            f"live: a worker of {name} keeps its model after an outage, whereas a simulated one downloads the server's. "
            "To make the two agree, set cluster.faults.on_return = 'keep'.",
            stacklevel=2,
        )
    rule = model_state_rule(problem)
    if has_outages and rule is not None and rule.local_parameters is not None:
        raise Conflict(
            "problem.local",
            "A live worker that copies a state after an outage would lose its local parameters. Remove the outages, or use "
            "simulate.",
        )
    reason = (
        "needs the realized rates of gradients and exchanges, which are measured from the events. In a live run, these are "
        "known only at the end."
    )
    if run.constants != "assumed":
        message = f"constants = {run.constants!r} {reason} Set it to 'assumed'."
        raise Conflict(f"algorithm.{name}.constants", message, run.constants)
    if algorithm.rescale == "realized_rate":
        message = f"rescale = {algorithm.rescale!r} {reason} Remove this setting."
        raise Conflict(f"algorithm.{name}.rescale", message, algorithm.rescale)
    if environment.requirements.may_stay_silent:
        message = (
            f"The algorithm {name!r} may skip messages, but live processes send a full message in every round, so skipping "
            "would save no time. Use simulate."
        )
        raise Conflict("algorithm", message, name)
    if not run.record.trace:
        raise InvalidInput(
            "record.trace",
            False,
            "true",
            "A live run must store its trace (the log of its events), because real events cannot be regenerated from a seed.",
        )
    if environment.cluster is None:
        raise Conflict(
            "cluster",
            "A live run on Poisson clocks needs a cluster. Its exchange rates are relative to the mean time per gradient, "
            "so this time must be known in advance. Set it in cluster.compute. Alternatively, use "
            "protocol.kind = 'rendezvous', which does not need this time in advance.",
        )  # fmt: skip
    if environment.costs.service is not None:
        raise Conflict(
            "cluster.optical_units",
            "Live runs do not support optical processing units. Remove them from the cluster, or use simulate.",
        )
    if any(op.is_group for op in roles_of(run.protocol, environment).ops) and flows(problem, algorithm):
        message = (
            f"The algorithm {name!r} has a continuous flow (its state keeps changing between events), so it cannot use "
            "collective communication in a live run. A real worker would have to send its state before it knows when the "
            "collective will end. Use pairwise exchanges, or use simulate."
        )
        raise Conflict("algorithm", message, name)
    cluster, n = environment.cluster or Cluster(), problem.n_workers
    Partitions(cluster.faults, n)
    if isinstance(run.stop, StopAtTime):
        cluster.faults.outages(0, n, run.stop.time_s)
        if run.record.events is None:
            run.record.schedule(
                Trace.from_arrays([], [], np.zeros((0, 2)), n_workers=n, horizon_s=run.stop.time_s)
            )
    links = cluster.links
    has_nics = isinstance(links, NodeLinks) and links.nic_bytes_per_s < np.inf
    if has_nics and 1 < len(set(links.site_of(np.arange(n)))) < n:
        warnings.warn(
            "live: the workers of a node do not share its NIC, so each gets the full cluster.links.nic_bytes_per_s. "
            "Use simulate to include their contention.",
            stacklevel=4,
        )
