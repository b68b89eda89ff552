"""The folder and the status of the run that a point of a sweep asks for."""

from __future__ import annotations

import contextlib
from typing import NamedTuple

import jax

from decentral._internal.config.grid import Point
from decentral._internal.config.plugins import named_in
from decentral.cluster import MeasuredTime
from decentral.errors import InvalidInput, collected_warnings
from decentral.experiment.spec import Spec, validate
from decentral.experiment.study.account import phrases_of
from decentral.experiment.study.call import plan_with_donors
from decentral.experiment.study.identity.hashing import hash_of, source_hash
from decentral.experiment.study.identity.input_files import input_hashes, large_file_times
from decentral.experiment.study.identity.methods import identities_of
from decentral.experiment.study.plan import Plan
from decentral.experiment.study.reused_results import has_current_scores
from decentral.experiment.sweep_history import SweepHistory
from decentral.simulation.inputs import Cache
from decentral.storage.manifest import Manifest
from decentral.storage.methods import readable_methods
from decentral.storage.sweep_record import status_of

ID_DIGITS = 12


class Located(NamedTuple):
    """A run of a sweep.

    Attributes:
        id: The name of its folder.
        status: As in ``SweepPlan.status``.
        unchecked_reason: Why the id may miss an edit of the user's code, or an empty string.
        causes: The finished methods that this version computes again, each with the reason.
    """

    id: str
    status: str
    unchecked_reason: str
    causes: list[str]


def located(spec: Spec, point: Point, history: SweepHistory, cache: Cache) -> Located:
    """Find the run of a point, which keeps the id that an earlier version has given to it."""
    run_id, unchecked_reason = run_id_of(spec, cache)
    if not history.folder_of(run_id).is_dir():
        versions = history.versions(point)
        run_id = next((each for each in versions if _is_run(spec, each, history, cache)), run_id)
    folder = history.folder_of(run_id)
    status, _ = status_of(folder)
    causes = []
    if status == "finished":
        manifest = Manifest.read(folder)
        # A file may have changed after the id was derived, and have been restored since.
        has_same_files = {*manifest.input_hashes.values()} == {
            *input_hashes(spec.as_dict()).values()
        }
        if manifest.identities and not (manifest.is_of_this_version and has_same_files):
            # As within one version, a run with the right id counts in either mode of JAX.
            with jax.enable_x64(manifest.flags.get("x64") is True):
                plan = _plan_in(spec, run_id, history, cache)
            if not all(method.is_finished for method in plan.methods.values()):
                _, causes = phrases_of(plan)
        if causes:
            status = "outdated"
        elif named_in(spec.as_dict()):
            with spec.precision(), collected_warnings():
                if not has_current_scores(folder, spec.experiment(cache)):
                    status = "outdated"
    return Located(run_id, status, unchecked_reason, causes)


def run_id_of(spec: Spec, cache: Cache) -> tuple[str, str]:
    """Return the id of a new run, and why it may miss an edit of the user's code, if it may."""
    has_own_code = bool(named_in(spec.as_dict()))
    if has_own_code and not measures_time(spec):
        with spec.precision(), collected_warnings():
            experiment = spec.experiment(cache)
            with experiment.on_device():
                identities = identities_of(experiment).values()
        # Two points remain two runs even if a setting has no effect.
        text = repr((source_hash(spec, with_code=False), [each.hashes for each in identities]))
        reason = max(identity.unchecked_reason for identity in identities)
        return hash_of(text.encode())[:ID_DIGITS], reason
    digest = source_hash(spec)
    if times_ns := large_file_times(spec.as_dict()):
        digest = hash_of(repr((digest, times_ns)).encode())
    return digest[:ID_DIGITS], "the time of a gradient is measured in each run" * has_own_code


def measures_time(spec: Spec) -> bool:
    """Return whether a run would measure the time of a gradient on this machine."""
    cluster = spec.experiment().cluster
    compute = cluster and cluster.compute
    return isinstance(compute, MeasuredTime) and compute.needs_problem


def _is_run(spec: Spec, run_id: str, history: SweepHistory, cache: Cache) -> bool:
    """Return whether a stored run has this spec, and no method of it has been edited since."""
    with contextlib.suppress(InvalidInput):
        if validate(history.runs[run_id].tables).as_dict() == spec.as_dict():
            plan = _plan_in(spec, run_id, history, cache)
            stored = [method.name for method in readable_methods(history.folder_of(run_id))]
            return bool(stored) and all(plan.methods[name].sources for name in stored)
    return False


def _plan_in(spec: Spec, run_id: str, history: SweepHistory, cache: Cache) -> Plan:
    with spec.precision(), collected_warnings():
        return plan_with_donors(spec.experiment(cache), [history.folder_of(run_id)])
