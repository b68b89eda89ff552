"""The evidence by which a folder shows that a fault of an earlier release has reached a result.

The stored files decide, so that loading a result and reusing it come to the same verdict.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from typing import Any

from decentral._internal import files
from decentral._internal.config.overrides import algorithm_names, algorithm_tables
from decentral._internal.values import is_plain_number
from decentral.storage import folder as folders
from decentral.storage import formats, old_defaults
from decentral.storage.batches import StoredSweep
from decentral.storage.formats import Fault
from decentral.storage.methods import StoredMethod
from decentral.topology.graphs import TOPOLOGIES

Settings = Mapping[str, Any]
_ROW_NUMBERS_NOTE = "left out as row numbers"
_WITHOUT_ROW_NUMBERS = 6
"""The first revision that leaves out the columns which number the rows of a table."""


def faults_of(method: StoredMethod, present_settings: Settings | None = None) -> list[Fault]:
    """Return the faults that have reached a stored method, or that cannot be ruled out.

    Format 1 and ``Result.save`` store no settings. Those of the present call stand in for them, or
    else the stored spec.
    """
    faults = formats.faults_since(method.run.manifest.revision)
    if not faults:
        return []
    settings = method.identity.settings or present_settings or _settings_in_spec(method)
    return [fault for fault in faults if _EVIDENCE[fault](method, settings)]


def _settings_in_spec(method: StoredMethod) -> Settings:
    """Return those settings that the tests below read, as far as a method's spec states them."""
    source = method.run.manifest.source or method.run.spec
    problem, cluster, record = (
        table if isinstance(table := source.get(key), dict) else {}
        for key in ("problem", "cluster", "record")
    )
    tables = dict(zip(algorithm_names(source), algorithm_tables(source), strict=True))
    may_leave_out = problem.get("exclude") and old_defaults.may_number_rows(problem)
    return {
        "algorithm": tables.get(method.name, {}).get("kind", method.name),
        "problem.weights": problem.get("weights"),
        "problem.notes.0": _ROW_NUMBERS_NOTE if may_leave_out else "",
        "cluster.workload.message_bits": cluster.get("message_bits"),
        "record.times_s": record.get("times_s"),
    }


def _is_merged_sequential(method: StoredMethod, settings: Settings) -> bool:
    # Format 1, which has no settings, has never merged sequential runs.
    if method.summary.get("executor") != "sequential" or not method.identity.settings:
        return False
    sweep = StoredSweep(method.run.path)
    return sweep.may_vary(_is_beyond_optimizer) and sweep.may_differ_from_first(
        method, _differ_beyond_optimizer
    )


def _is_beyond_optimizer(name: str, value: Any) -> bool:
    """Return whether a setting of a method or a point is anything but an optimizer's number."""
    is_of_optimizer = re.fullmatch(r"algorithm\.(.*\.)?(outer_)?optimizer(\..*)?", name)
    return not (is_of_optimizer and is_plain_number(value))


def _differ_beyond_optimizer(method: StoredMethod, other: StoredMethod) -> bool:
    own, others = method.identity.settings, other.identity.settings
    # The numbers in the program of the user's algorithm follow from its other settings.
    names = (own.keys() & others.keys()) - {"algorithm.numbers"}
    return any(
        _is_beyond_optimizer(name, own[name]) or _is_beyond_optimizer(name, others[name])
        for name in names
        if own[name] != others[name]
    )


def _has_mixed_quorums(method: StoredMethod, settings: Settings) -> bool:
    protocol = method.summary.get("protocol") or settings.get("protocol")
    if settings.get("problem.weights") != "samples" or not str(protocol).startswith("Federated"):
        return False
    if trials := [trial["values"] for trial in method.search.get("trials", ())]:
        has_batches = settings.get("executor") != "sequential"
        return has_batches and any(
            _may_set_quorum(key, value) and value != trials[0].get(key)
            for trial in trials
            for key, value in trial.items()
        )
    if method.summary.get("executor") != "batched":
        return False
    sweep = StoredSweep(method.run.path)
    return sweep.may_vary(_may_set_quorum) and sweep.may_differ_from_first(
        method, lambda own, other: _round_clients(own) != _round_clients(other)
    )


def _may_set_quorum(key: str, value: Any) -> bool:
    return bool(re.search("quorum|concurrency|clients", f"{key} {value}"))


def _round_clients(method: StoredMethod) -> int | None:
    """Return the number of clients that train at a time, if the server waits for them all."""
    stated = dict(re.findall(r"(\w+)=(\d+)", method.summary.get("protocol", "")))
    quorum = int(stated.get("quorum", 1))
    return quorum if quorum == int(stated.get("concurrency", method.summary["workers"])) else None


def _has_unequal_time_units(method: StoredMethod, settings: Settings) -> bool:
    # Only an algorithm's flow reads the unit, and the user's code may have one.
    is_flowing = str(settings.get("algorithm")).lower() in ("a2cid2", "continuized", "dadao")
    if not is_flowing and "algorithm.code" not in settings:
        return False
    may_differ = _may_have_speeds_per_seed(settings)
    if may_differ and method.search and len(method.extent.tuning_seeds) > 1:
        return True  # The events of trials are not stored.
    if len(method.run.manifest.seeds) < 2:
        return False
    with formats.unless_damaged():
        file = method.run.trace_file(method.name)
        header = files.read_arrays(file, "trace", folders.INTACT, only=["header"])["header"]
        return len({seed.get("unit_s") for seed in json.loads(str(header))["replicas"]}) > 1
    return may_differ


def _may_have_speeds_per_seed(settings: Settings) -> bool:
    # A built-in family draws only edges. A network with speeds lists one for each worker.
    family = TOPOLOGIES.get(str(settings.get("graph.0.name")))
    is_built_in = family is not None and family.__module__.startswith("decentral.")
    has_only_edges = is_built_in and settings.get("cluster.speeds") == "1 items"
    has_cluster = settings.get("cluster") is not None
    return _has_graph_per_seed(settings) and has_cluster and not has_only_edges


def _has_graph_per_seed(settings: Settings) -> bool:
    return settings.get("graph") not in (None, "Topology", "DirectedTopology")


def _may_count_on_first_graph(method: StoredMethod, settings: Settings) -> bool:
    # The graph sets the mixing steps per round, and the attempts that a download needs.
    of_seeds = method.summary.get("hyper_parameters")
    if isinstance(of_seeds, list) and len({repr(each.get("mixings")) for each in of_seeds}) > 1:
        return True
    has_downloads = bool(method.summary.get("counts", {}).get("copy"))
    has_own_losses = settings.get("cluster.links.line_loss", "0 items") != "0 items"
    return has_downloads and has_own_losses and _has_graph_per_seed(settings)


def _may_run_first_problem(method: StoredMethod, settings: Settings) -> bool:
    # Only a problem with the user's code has the numbers of its program among its settings.
    if method.summary.get("executor") != "batched" or not settings.get("problem.numbers"):
        return False
    sweep = StoredSweep(method.run.path)
    return sweep.may_vary(_is_seed) and sweep.may_differ_from_first(method, _have_other_programs)


def _is_seed(key: str, value: Any) -> bool:
    return key in ("seed", "seeds")


def _have_other_programs(method: StoredMethod, other: StoredMethod) -> bool:
    def differs(name: str) -> bool:
        return method.identity.settings.get(name) != other.identity.settings.get(name)

    # The hash notices every change of the program, but it also covers the data.
    has_other_hash = method.identity.hashes.get("problem") != other.identity.hashes.get("problem")
    return differs("problem.numbers") or (has_other_hash and not differs("problem.data"))


def _has_unlisted_times(method: StoredMethod, settings: Settings) -> bool:
    # Every later stop has added at least one evaluation.
    is_extended = (
        "earlier_stops" in method.summary or method.name in method.run.manifest.shorter_runs
    )
    return is_extended and settings.get("record.times_s") is not None


def _has_other_message_bits(method: StoredMethod, settings: Settings) -> bool:
    bits = settings.get("cluster.workload.message_bits")
    return bool(bits) and method.summary.get("message_bits", bits) != bits


def _may_have_row_numbers(method: StoredMethod, settings: Settings) -> bool:
    manifest = method.run.manifest
    # A release that leaves such columns out may have reused the result of one that did not.
    writer = manifest.resumed[-1].get("package_hash") if manifest.resumed else manifest.package_hash
    is_inherited = any(used["package_hash"] != writer for used in method.software)
    has_seen_them = is_inherited or manifest.revision < _WITHOUT_ROW_NUMBERS
    return has_seen_them and _ROW_NUMBERS_NOTE in str(settings.get("problem.notes.0"))


def _has_stepped_without_gradient(method: StoredMethod, settings: Settings) -> bool:
    return "that only some batches use" in str(method.summary.get("warnings"))


_EVIDENCE: dict[Fault, Callable[[StoredMethod, Settings], bool]] = {
    Fault.MERGED_SEQUENTIAL: _is_merged_sequential,
    Fault.MIXED_QUORUMS: _has_mixed_quorums,
    Fault.FIRST_TIME_UNIT: _has_unequal_time_units,
    Fault.UNLISTED_TIMES: _has_unlisted_times,
    Fault.IGNORED_MESSAGE_BITS: _has_other_message_bits,
    Fault.ROW_NUMBERS: _may_have_row_numbers,
    Fault.FIRST_GRAPH: _may_count_on_first_graph,
    Fault.FIRST_PROBLEM: _may_run_first_problem,
    Fault.STEPS_WITHOUT_GRADIENT: _has_stepped_without_gradient,
}
