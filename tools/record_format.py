"""Record one tiny stored thing of every kind in ``tests/data/stored/format_N``.

Run ``python -m tools.record_format`` once for each new format, when its layout is final.
``expected.json`` describes each recording and what this version reads from it, and
``tests/project/test_stored_formats.py`` requires the same of every later version.

That test repeats the calls below on the folders of all formats. Add new calls, but do not change
what an existing one requests.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import itertools
import json
import shutil
import tempfile
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import jax
import numpy as np

import decentral
from decentral.cli.main import main as run_command
from decentral.experiment.checkpoints import Checkpoints
from decentral.live import Processes
from decentral.storage import formats

Json = dict[str, Any]

STORED = Path(__file__).resolve().parents[1] / "tests" / "data" / "stored"
STOP_S = 8.0
GROWN_STOP_S = 10.0
GROWN_SEEDS = 3
SWEPT_KEY = "algorithm.optimizer.learning_rate"
SWEPT_VALUES = [0.02, 0.05]
"""The values of a whole sweep. A recorded sweep has only the first one."""
COST_ARGUMENTS = (
    *("three_sites.toml", "--model", "gpt2_xl"),
    *("--algorithms", "all_reduce,diloco", "--json"),
)
CLUSTER = """\
name = "three_sites"
[graph]
kind = "sites"
sites = ["a", "b", "c"]
[hardware]
device = "H100-SXM5-80GB"
devices_per_worker = 8
[links]
kind = "sites"
latency_s = [[0.0, 0.01, 0.05], [0.01, 0.0, 0.03], [0.05, 0.03, 0.0]]
bandwidth_bytes_per_s = [[5e8, 5e8, 6e7], [5e8, 5e8, 6e7], [6e7, 6e7, 5e8]]
nic_bytes_per_s = 5e8
"""
META_TRAINING = """\
name = "meta"
seed = 0
hidden = 2
[pes]
outer_steps = 4
perturbations = 2
truncation = 2
episode_steps = [2, 4]
warmup_steps = 1
[[task]]
name = "tiny"
problem = { kind = "mlp", data = "teacher", hidden = [2], batch_size = 4 }
optimizer = { kind = "learned" }
"""


# -- calls -----------------------------------------------------------------------------------------


def tiny_spec(algorithm: Json, **tables: Any) -> Json:
    """Return the spec of one method on four workers, in which ``tables`` replace the defaults."""
    return {
        "name": "tiny",
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "d": 3, "noise": 0.1},
        "cluster": {"links": {"latency_s": 0.1, "bandwidth_bytes_per_s": 400.0}},
        "stop": {"kind": "time", "time_s": STOP_S},
        "record": {"count": 5},
        "algorithm": [{"optimizer": {"kind": "sgd", "learning_rate": 0.05}} | algorithm],
    } | tables


NEURAL = {
    "problem": {"kind": "mlp", "data": "digits", "hidden": [4], "batch_size": 4},
    "cluster": {"links": {"latency_s": 0.1}},
}
SPECS = {
    "gossip": tiny_spec({"kind": "gossip"}, seeds=2),
    "all_reduce": tiny_spec({"kind": "sgd"}),
    "first_k": tiny_spec({"kind": "sgd", "protocol": {"kind": "all_reduce", "first": 3}}),
    "server": tiny_spec({"kind": "sgd", "protocol": {"kind": "server"}}),
    "fedbuff": tiny_spec({"kind": "fedbuff", "local_steps": 2, "buffer": 2}),
    "pipeline": tiny_spec(
        {"kind": "petra"}, topology={"kind": "pipelines", "n": 2, "stages": 2}, **NEURAL
    ),
    "neural": tiny_spec({"kind": "diloco", "local_steps": 2}, **NEURAL),
    "tuned": tiny_spec(
        {"kind": "gossip"},
        seeds=2,
        tune={"seeds": 1, "algorithm": {"optimizer": {"learning_rate": [0.02, 0.05]}}},
    ),
}
GROWN_SPEC = tiny_spec(
    {"kind": "gossip"}, seeds=GROWN_SEEDS, stop={"kind": "time", "time_s": GROWN_STOP_S}
)
"""The spec ``gossip`` after it has gained a seed and a later stop."""


def problem_and_graph() -> tuple[decentral.Problem, Any]:
    """Return the inputs of the calls that take Python objects."""
    return decentral.problem.quadratic(n=4, d=3, noise=0.1), decentral.topology.named("ring", n=4)


def compare(out: str | None, **options: Any) -> decentral.Comparison:
    """Compare two methods, one of which has a name that is no file name."""
    methods = {"base line": decentral.Gossip(0.05), "ours": decentral.Gossip(0.1)}
    return decentral.compare(
        *problem_and_graph(), methods, stop=STOP_S, record={"count": 5}, out=out, **options
    )


def simulate(stop_s: float = STOP_S, **options: Any) -> decentral.Result:
    """Simulate gossip without a folder."""
    return decentral.simulate(
        *problem_and_graph(), decentral.Gossip(0.05), stop=stop_s, record={"count": 5}, **options
    )


def replay(trace: decentral.Trace) -> decentral.Result:
    """Run gossip on the events of ``simulate``."""
    problem, _ = problem_and_graph()
    return decentral.replay(trace, problem, decentral.Gossip(0.05), record={"count": 5})


def command(*arguments: str) -> str:
    """Run a command of decentral in this process, and return its output.

    Raises:
        RuntimeError: The exit status is not 0.
    """
    output, errors = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(errors):
        status = run_command(list(arguments))
    if status:
        raise RuntimeError(f"The exit status is {status}. {errors.getvalue()}{output.getvalue()}")
    return output.getvalue()


# -- what a user reads -----------------------------------------------------------------------------


def as_json(value: Any) -> Any:
    """Return a nested value as JSON would store it, with lists instead of arrays."""
    return json.loads(json.dumps(value, default=lambda array: np.asarray(array).tolist()))


def trace_facts(trace: decentral.Trace) -> Json:
    """Return the hash of a trace, and its events and their messages per op."""
    messages = {op.name: op.messages for op in trace.ops if trace.counts.get(op.name)}
    return as_json({"hash": trace.hash, "counts": dict(trace.counts), "messages": messages})


def result_facts(result: decentral.Result) -> Json:
    """Return the metrics and the other facts of a result, with the model of its first seed."""
    facts: Json = {"metrics": result.metrics, "seeds": result.seeds, "info": dict(result.info)}
    if result.final_models is not None:
        leaves = jax.tree.leaves(result.model(seed=result.seeds[0]))
        facts["model"] = np.concatenate([np.ravel(leaf) for leaf in leaves])
    if result.trace is not None:
        facts["trace"] = trace_facts(result.trace)
    return as_json(facts)


def folder_facts(folder: str | Path) -> Json:
    """Return the facts of each result that a folder shows."""
    return {name: result_facts(result) for name, result in decentral.load(folder).items()}


def earlier_facts(folder: str | Path) -> Json:
    """Return the facts of each run folder under ``earlier/``, by its path in a run or a sweep."""
    earlier = [manifest.parent for manifest in Path(folder).rglob("earlier/*/manifest.json")]
    return {run.relative_to(folder).as_posix(): folder_facts(run) for run in sorted(earlier)}


# -- recordings ------------------------------------------------------------------------------------


def ctrl_c_at(call: int) -> Callable[..., None]:
    """Return a callback that acts like Ctrl-C when it is called for the given time."""
    calls = itertools.count(1)

    def callback(*_: Any) -> None:
        if next(calls) == call:
            raise KeyboardInterrupt

    return callback


def described(folder: str, type_name: str, **more: Any) -> Json:
    """Return the entry of a run folder or a sweep in ``expected.json``."""
    facts = {"results": folder_facts(folder), "earlier": earlier_facts(folder)}
    return {"type": type_name, **more, **facts}


def require_checkpoint(folder: str) -> None:
    """Raise an error unless an interrupted call has left a checkpoint."""
    if not any(Path(folder, "checkpoint").glob("*.npz")):
        raise RuntimeError(f"The interrupted call has left no checkpoint in {folder}.")


def record_run(name: str) -> Json:
    """Record a finished run of a spec."""
    decentral.run(SPECS[name], out=name, plot=False)
    return described(name, "run")


def record_interrupted_run(name: str) -> Json:
    """Record a run that was interrupted at its fourth evaluation."""
    spec = name.removeprefix("interrupted_")
    with contextlib.suppress(KeyboardInterrupt):
        decentral.run(
            SPECS[spec], out=name, plot=False, checkpoint_every_s=0.0, callback=ctrl_c_at(4)
        )
    require_checkpoint(name)
    return described(name, "interrupted", spec=spec)


def grow(folder: str) -> None:
    """Add a seed to a run or a sweep, and then give it a later stop."""
    decentral.resume(folder, seeds=GROWN_SEEDS, plot=False)
    decentral.resume(folder, stop=GROWN_STOP_S, plot=False)


def record_grown_run(name: str) -> Json:
    """Record a study whose results come from three calls."""
    decentral.run(SPECS["gossip"], out=name, plot=False)
    grow(name)
    return described(name, "grown")


def record_comparison(name: str) -> Json:
    """Record a finished comparison of Python objects."""
    compare(name)
    return described(name, "compare")


def record_interrupted_comparison(name: str) -> Json:
    """Record a comparison that was interrupted in its second method."""
    with contextlib.suppress(KeyboardInterrupt):
        compare(name, callback=ctrl_c_at(8))
    require_checkpoint(name)
    return described(name, "interrupted_compare")


def record_saved_result(name: str) -> Json:
    """Record the folder that ``Result.save`` writes."""
    simulate().save(name)
    return described(name, "saved")


def record_sweep(name: str) -> Json:
    """Record the first half of a sweep."""
    decentral.sweep(SPECS["gossip"], {SWEPT_KEY: SWEPT_VALUES[:1]}, out=name)
    return described(name, "sweep")


def record_grown_sweep(name: str) -> Json:
    """Record the first half of a sweep whose results come from three calls."""
    record_sweep(name)
    grow(name)
    return described(name, "grown_sweep")


def record_trace(name: str) -> Json:
    """Record a file of events, and the model that its replay gives."""
    trace = simulate().trace
    assert trace is not None
    trace.save(f"{name}.npz")
    model = result_facts(replay(trace))["model"]
    return {"type": "trace", "trace": trace_facts(trace), "replay": model}


def record_live_run(name: str) -> Json:
    """Record a run on two real processes."""
    spec = tiny_spec(
        {"kind": "gossip"},
        topology={"kind": "path", "n": 2},
        protocol={"kind": "rendezvous"},
        cluster={"compute": {"kind": "constant", "mean_s": 0.1}},
        stop={"kind": "time", "time_s": 1.0},
    )
    decentral.run(spec, out=name, live=Processes(), plot=False)
    return described(name, "live")


def record_meta_training(name: str) -> Json:
    """Record a finished meta-training and an interrupted one."""
    Path(f"{name}.toml").write_text(META_TRAINING)
    command("meta-train", f"{name}.toml", "--out", name)
    # A meta-training has no callback.
    interruption = mock.patch.object(Checkpoints, "after_step", ctrl_c_at(2))
    with interruption, contextlib.suppress(RuntimeError):
        command("meta-train", f"{name}.toml", "--out", f"interrupted_{name}")
    require_checkpoint(f"interrupted_{name}")
    with np.load(f"{name}/history.npz") as history:
        return {"type": "meta", "history": as_json(dict(history))}


def record_costs(name: str) -> Json:
    """Record a cluster file, and the JSON that ``cost`` and ``plan`` print for it."""
    Path("three_sites.toml").write_text(CLUSTER)
    for command_name in ("cost", "plan"):
        Path(f"{command_name}.json").write_text(command(command_name, *COST_ARGUMENTS))
    return {"type": name}


RECORDERS: dict[str, Callable[[str], Json]] = dict.fromkeys(SPECS, record_run) | {
    "interrupted_gossip": record_interrupted_run,
    "interrupted_fedbuff": record_interrupted_run,
    "interrupted_pipeline": record_interrupted_run,
    "grown": record_grown_run,
    "compare": record_comparison,
    "interrupted_compare": record_interrupted_comparison,
    "saved": record_saved_result,
    "sweep": record_sweep,
    "grown_sweep": record_grown_sweep,
    "trace": record_trace,
    "live": record_live_run,
    "meta": record_meta_training,
    "cluster": record_costs,
}


@contextlib.contextmanager
def recorded_rounding() -> Iterator[None]:
    """Give the recordings' quadratic problem the same bits on every processor.

    Its eigenvectors come from LAPACK, whose rounding depends on the processor, and a problem that
    differs in its last bit counts as another one. ``bases.npy`` has the eigenvectors with which
    the folders were recorded. They replace only those that equal them up to rounding.
    """
    bases = np.load(STORED / "bases.npy")
    native_qr = np.linalg.qr

    def qr(matrix: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        basis, triangle = native_qr(matrix)
        for stored in bases:
            if stored.shape == basis.shape and np.allclose(stored, basis, rtol=0, atol=1e-12):
                return stored, triangle
        return basis, triangle

    with mock.patch.object(np.linalg, "qr", qr):
        yield


@recorded_rounding()
def record(destination: Path) -> None:
    """Write all recordings to a new folder, which appears only if all of them succeed.

    Raises:
        FileExistsError: The folder exists.
    """
    if destination.exists():
        raise FileExistsError(
            f"{destination} exists, and stands for what users have stored. It is never recorded "
            "again. To change a layout, raise FORMAT."
        )
    revision = {"revision": len(formats.CHANGES)}
    with tempfile.TemporaryDirectory() as scratch:
        # Relative paths keep the name of the temporary folder out of the files.
        with contextlib.chdir(scratch), warnings.catch_warnings(action="ignore"):
            expected = {name: recorder(name) | revision for name, recorder in RECORDERS.items()}
            Path("expected.json").write_text(json.dumps(expected))
        shutil.copytree(scratch, destination)


def main() -> None:
    """Record the current format."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.parse_args()
    destination = STORED / f"format_{formats.FORMAT}"
    try:
        record(destination)
    except FileExistsError as error:
        parser.exit(1, f"{error}\n")
    print(f"Recorded {destination}.")


if __name__ == "__main__":
    main()
