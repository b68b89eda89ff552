"""Checks that a run uses no feature that only the simulator has."""

from __future__ import annotations

import numpy as np

from decentral.algorithm.base import has_model_priority, optimizers_of
from decentral.cluster.faults import Partitions
from decentral.cluster.links import NodeLinks
from decentral.cluster.traffic.sharing import NO_RESOURCE
from decentral.cluster.traffic.transport import LinkTable
from decentral.errors import Conflict, InvalidInput, warn
from decentral.live.roles import roles_of
from decentral.optimizer.schedules import has_python_schedule, run_unit
from decentral.protocol import (
    StopAtTime,
)
from decentral.protocol.base import traits_of
from decentral.simulation.setup import Setup
from decentral.simulation.shapes import flows
from decentral.trace.ops import DOWNLOAD, has_collectives
from decentral.trace.trace import Trace


def check_setup(run: Setup) -> None:
    """Reject a run that cannot be live, and warn if it would differ from its simulation."""
    if run.known_environments[0].requirements.needs_environment:
        message = (
            "Live runs do not support per_neighbor, periods, gradients_per_batch or "
            "full_gradient_every in an algorithm's requirements."
        )
        raise Conflict("algorithm", f"{message} Use the simulator.")
    if run_unit(run.algorithms[0]):
        message = (
            "A live worker does not know the progress of the run. Use the unit 'updates', "
            "or the simulator."
        )
        raise Conflict("optimizer.schedule.unit", message)
    has_own_step = any(each.runs_own_step for each in optimizers_of(run.algorithms[0]).values())
    if has_own_step or has_python_schedule(run.algorithms[0]):
        message = (
            "A live worker runs only code that JAX can trace, and so no PyTorch optimizer's own "
            "step, no scheduler and no schedule in plain Python. Use the simulator."
        )
        raise Conflict("optimizer", message)
    _check_outages(run)
    _check_settings(run)
    _check_environment(run)
    _check_faults_and_schedule(run)
    _check_lines(run)
    _warn_of_shared_nics(run)


def _check_outages(run: Setup) -> None:
    nodes = traits_of(run.protocol).describe_nodes()
    if nodes and DOWNLOAD in nodes.ops(run.known_environments[0]):
        warn(
            f"live: a worker of {run.name} keeps its model after an outage, whereas a simulated "
            "one downloads the server's. To make the two agree, set "
            "cluster.faults.on_return = 'keep'."
        )


def _check_settings(run: Setup) -> None:
    """Reject the settings of the algorithm and the record that a live run cannot honor."""
    name = run.name
    algorithm = run.algorithms[0]
    reason = (
        "needs the realized rates of gradients and exchanges, which are measured from the events. "
        "In a live run, these are known only at the end."
    )
    if run.constants != "assumed":
        message = f"constants = {run.constants!r} {reason} Set it to 'assumed'."
        raise Conflict(f"algorithm.{name}.constants", message, run.constants)
    if algorithm.rescale == "realized_rate":
        message = f"rescale = {algorithm.rescale!r} {reason} Remove this setting."
        raise Conflict(f"algorithm.{name}.rescale", message, algorithm.rescale)
    if has_model_priority(algorithm):
        raise Conflict(
            f"algorithm.{name}",
            "A live run does not support model_priority. Simulate this algorithm instead.",
        )
    if not run.record.trace:
        raise InvalidInput(
            "record.trace",
            False,
            "true",
            "A live run must store its trace (the log of its events), because real events cannot "
            "be regenerated from a seed.",
        )


def _check_environment(run: Setup) -> None:
    environment = run.known_environments[0]
    if environment.cluster is None:
        raise Conflict(
            "cluster",
            "A live run on Poisson clocks needs a cluster. Its exchange rates are relative to the "
            "mean time per gradient, so this time must be known in advance. Set it in "
            "cluster.compute. Alternatively, use protocol.kind = 'rendezvous', which does not need "
            "this time in advance.",
        )
    if environment.costs.service is not None:
        raise Conflict(
            "cluster.optical_units",
            "Live runs do not support optical processing units. Remove them from the cluster, "
            "or use simulate.",
        )
    has_groups = any(op.is_group for op in roles_of(run.known_protocol, environment).ops)
    if has_groups and flows(run.problems[0], run.algorithms[0]):
        message = (
            f"The algorithm {run.name!r} has a continuous flow (its state keeps changing between "
            "events), so it cannot use collective communication in a live run. A real worker would "
            "have to send its state before it knows when the collective will end. Use pairwise "
            "exchanges, or use simulate."
        )
        raise Conflict("algorithm", message, run.name)


def _check_faults_and_schedule(run: Setup) -> None:
    """Build the partitions, outages and evaluation points once, because doing so validates them."""
    faults = run.known_environments[0].cluster_or_default.faults
    n = run.problems[0].n_workers
    Partitions(faults, n)
    if isinstance(run.stop, StopAtTime):
        faults.outages(0, n, run.stop.time_s)
        if run.record.events is None:
            empty = Trace.from_arrays(
                [], [], np.zeros((0, 2)), n_workers=n, horizon_s=run.stop.time_s
            )
            run.record.schedule(empty)


def _check_lines(run: Setup) -> None:
    """Reject links that share a physical link, because a process knows only its own messages."""
    environment = run.known_environments[0]
    links = environment.cluster_or_default.links
    if not links.shares_lines or has_collectives(roles_of(run.known_protocol, environment).ops):
        return
    if nodes := traits_of(run.protocol).describe_nodes():
        table = nodes.links(environment, 0)
    else:
        table = LinkTable.of_graph(links, environment.topology, 1.0, 0)
    if (table.resources[:, 3:] != NO_RESOURCE).any():
        raise Conflict(
            "cluster.links",
            f"In {run.name}, several pairs of workers share a physical link, which a live run "
            "cannot emulate. Give each site one worker and communicate only along the edges, "
            "or use simulate.",
        )


def _warn_of_shared_nics(run: Setup) -> None:
    links = run.known_environments[0].cluster_or_default.links
    n = run.problems[0].n_workers
    has_nics = isinstance(links, NodeLinks) and links.nic_bytes_per_s < np.inf
    if has_nics and 1 < len(set(links.site_of(np.arange(n)))) < n:
        warn(
            "live: the workers of a node do not share its NIC, so each gets the full "
            "cluster.links.nic_bytes_per_s. Use simulate to include their contention."
        )
