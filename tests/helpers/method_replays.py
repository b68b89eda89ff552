"""Replay recordings of reference implementations through the public API.

``tests/data/methods/README.md`` has the format.

A replay depends only on the contents of its file, never on the file's name.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

import decentral
from decentral import Cluster, Federated, Problem, Record, Result, Rounds, Trace
from decentral.cluster import NodeLinks
from decentral.topology import Schedule, named
from tests.helpers.paths import DATA

SLACK_S = 1e-5
"""Records are taken this long after an event, because the simulator rounds every
duration to nanoseconds.
"""


class Recording(NamedTuple):
    """The hyperparameters of a recorded run, in the reference's terms, and its arrays."""

    settings: dict[str, Any]
    arrays: dict[str, np.ndarray]

    @property
    def n(self) -> int:
        return len(self.arrays["X"])


def files(folder: Path | None) -> list[Path]:
    """Return the recordings in a folder, or the default ones if it is None or holds only runs of
    the other format.
    """

    def is_recording(path: Path) -> bool:
        with np.load(path) as file:
            return "settings" in file.files

    folder = folder or DATA / "methods"
    found = sorted(filter(is_recording, folder.glob("*.npz")))
    return files(None) if not found and (folder / "runs.json").exists() else found


def load(path: Path) -> Recording:
    with np.load(path) as file:
        arrays = {name: file[name] for name in file.files}
    return Recording(json.loads(str(arrays.pop("settings"))), arrays)


def _sample_loss(settings: dict, tensors: list, sample: tuple) -> jax.Array:
    h, target = sample
    for index, tensor in enumerate(tensors):
        h = h + tensor if tensor.ndim == 1 else (jnp.tanh(h) if index else h) @ tensor
    if settings["loss"] == "cross_entropy":
        return -jnp.sum(target * jax.nn.log_softmax(h))
    return jnp.sum((h - target) ** 2) / 2


def _tensors(settings: dict, flat: Any) -> list:
    ends = np.cumsum([np.prod(shape) for shape in settings["shapes"]])
    return [
        flat[end - np.prod(shape) : end].reshape(shape)
        for end, shape in zip(ends, settings["shapes"], strict=True)
    ]


def problem_of(recording: Recording) -> Problem:
    """Return the recording's network, whose gradients are over all samples of a worker."""
    settings, arrays = recording
    loss, tensors = partial(_sample_loss, settings), _tensors(settings, arrays["x0"])
    return Problem.from_sample_loss(loss, tensors, (arrays["X"], arrays["Y"]), dtype="float64")


def flat_gradient(recording: Recording) -> Callable[[np.ndarray, int], np.ndarray]:
    """Return a function of flat parameters and a worker that computes this worker's gradient
    without the simulator.
    """
    settings, arrays = recording

    def mean_loss(flat, samples):
        return jax.vmap(partial(_sample_loss, settings, _tensors(settings, flat)))(samples).mean()

    gradient = jax.jit(jax.grad(mean_loss))
    return lambda flat, worker: np.asarray(
        gradient(flat, (arrays["X"][worker], arrays["Y"][worker]))
    )


def inner_optimizer(settings: dict) -> dict:
    """Return the table of the workers' optimizer."""
    table = dict(settings["inner"])
    table["learning_rate"] = table.pop("lr")
    if table["kind"] == "muon":
        table["beta"], table["adam_b1"], table["adam_b2"] = map(table.pop, ("mu", "b1", "b2"))
        table["ns_coeffs"] = tuple(map(tuple, table.pop("ns_coefficients")))
        table |= {"adam_weight_decay": table["weight_decay"], "shape_scaling": "ratio"}
    return table


def _first(settings: dict, *names: str) -> Any:
    """Return a setting that the references know under several names, or None."""
    return next((settings[name] for name in names if name in settings), None)


def _compressor(settings: dict) -> dict | None:
    kind = settings.get("compressor")
    if kind is not None and "sign" in kind:
        return {"kind": "sign"}
    fraction = _first(
        settings, "fraction", "top_k_fraction", "topk_sparsity_ratio", "top_k", "topk"
    )
    if kind is None and fraction is None:
        return None
    return {"kind": "top_k", "fraction": fraction, "packed": False}


def _demo(recording: Recording):
    s = recording.settings
    blocks = {"k": s["compression_topk"], "side": s["compression_chunk"], "transform": "dct"}
    algorithm = decentral.DeMo(
        outer_optimizer={
            "kind": "sign_sgd",
            "learning_rate": s["lr"],
            "weight_decay": s["weight_decay"],
        },
        compressor={"kind": "block_top_k", "packed": False, **blocks},
        error_feedback=s["compression_decay"],
    )
    return algorithm, Rounds()


def _sparseloco(recording: Recording):
    s = recording.settings
    blocks = {"fraction": s["top_k"] / s["chunk_size"] ** 2, "side": s["chunk_size"]}
    algorithm = decentral.SparseLoCo(
        inner_optimizer(s),
        outer_learning_rate=s["lr"]
        ** 2,  # The reference applies its rate to the error buffer and to the step.
        local_steps=s["local_steps"],
        compressor={"kind": "block_top_k", "packed": False, **blocks},
        error_feedback=s["error_decay"],
    )
    return algorithm, Rounds()


def _diloco(recording: Recording):
    s = recording.settings
    error_feedback = _first(s, "error_decay", "error_feedback")
    algorithm = decentral.DiLoCo(
        inner_optimizer(s),
        # With error feedback, MuLoCo applies its rate to the error buffer and to the step.
        outer_learning_rate=s["outer_lr"] ** (1 if error_feedback is None else 2),
        outer_momentum=s["outer_momentum"],
        local_steps=s["local_steps"],
        compressor=_compressor(s),
        error_feedback=error_feedback,
    )
    return algorithm, Rounds()


def _streaming(recording: Recording):
    s = recording.settings
    algorithm = decentral.StreamingDiLoCo(
        inner_optimizer(s),
        outer_learning_rate=s["outer_lr"],
        outer_momentum=s["outer_momentum"],
        local_steps=s["local_steps"],
        fragments=s["fragments"],
        keep=s["alpha"],
        delay=s["delay"],
        fragment_by="tensors",
    )
    return algorithm, Rounds()


def _noloco(recording: Recording):
    s = recording.settings
    algorithm = decentral.NoLoCo(
        inner_optimizer(s), s["outer_lr"], s["outer_momentum"], local_steps=s["local_steps"]
    )
    # Rounds draws its own pairs for this algorithm, so the recorded ones are given as a trace.
    gradients = [(0, worker, -1) for worker in range(recording.n)] * s["local_steps"]
    rounds = [gradients + [(1, *pair) for pair in pairs] for pairs in recording.arrays["pairs"]]
    events = np.concatenate(rounds)
    time_s = np.repeat(s["local_steps"] * np.arange(1.0, len(rounds) + 1), len(rounds[0]))
    return algorithm, Trace.from_arrays(time_s, events[:, 0], events[:, 1:], n_workers=recording.n)


def _choco(recording: Recording):
    s = recording.settings
    algorithm = decentral.CHOCO(
        inner_optimizer(s), _compressor(s), s["gamma"], order="mix_first", warm_start=False
    )
    return algorithm, Rounds(mixing=recording.arrays["W"])


def _sgp(recording: Recording):
    identity = np.eye(recording.n)
    matrices = [(identity + identity[:, targets]) / 2 for targets in recording.arrays["sends_to"]]
    return decentral.SGP(inner_optimizer(recording.settings)), Rounds(
        mixing=Schedule.of(np.stack(matrices))
    )


def _notebook(recording: Recording):
    s = recording.settings
    shared = {"outer_momentum": s["outer_momentum"], "local_steps": s["local_steps"]}
    inner = inner_optimizer(s)
    if inner["kind"] != "sgd" or inner.get("momentum"):  # Plain SGD has no state to reset.
        shared["accumulators"] = "reset"
    if s["sync_method"] == "vanilla":
        algorithm = decentral.AsyncLocalSGD(
            inner, s["outer_lr"] / recording.n**0.5, buffer=1, **shared
        )
    else:
        algorithm = decentral.FedBuff(
            inner, s["outer_lr"], buffer=recording.n, discount=0.0, **shared
        )
    return algorithm, Federated(grace_s=s["grace_s"], grace="lookahead") if s[
        "grace_s"
    ] else Federated()


def _delayed_nesterov_arguments(settings: dict) -> dict:
    server = settings["server"]
    return {
        "optimizer": inner_optimizer(settings),
        "outer_learning_rate": server["lr"],
        "outer_momentum": server["beta"],
        "activation": server["c"],
        "buffer": server["buffer_size"],
        "local_steps": settings["local_steps"],
    }


def _delayed_nesterov(recording: Recording):
    s = recording.settings
    protocol = Federated(steps="speed", steps_rounding="up") if s["steps_by_speed"] else Federated()
    return decentral.AsyncLocalSGD(**_delayed_nesterov_arguments(s)), protocol


def _halos(recording: Recording):
    s = recording.settings
    top = s["global_server"]
    assert top["c"] == s["server"]["c"], "HALoS has one activation for both levels"
    algorithm = decentral.HALoS(
        **_delayed_nesterov_arguments(s),
        global_learning_rate=top["lr"],
        global_momentum=top["beta"],
        global_buffer=top["buffer_size"],
        merge=s["merge"],
    )
    steps = "speed" if s["steps_by_speed"] else "equal"
    return algorithm, Federated(regions=s["regions"], region_steps=s["region_steps"], steps=steps)


def _fedbuff(recording: Recording):
    s = recording.settings
    algorithm = decentral.FedBuff(
        inner_optimizer(s),
        outer_learning_rate=s["lr"] * s["buffer_size"] * (1 + s["avg_staleness"]) ** s["exponent"],
        outer_momentum=s["momentum"],
        buffer=s["buffer_size"],
        discount=s["exponent"],
        local_steps=s["local_steps"],
        nesterov=not s["momentum"],
    )
    return algorithm, Federated()


METHODS = {
    "demo": _demo,
    "sparseloco": _sparseloco,
    "diloco": _diloco,
    "muloco": _diloco,
    "streaming": _streaming,
    "noloco": _noloco,
    "choco": _choco,
    "sgp": _sgp,
    "notebook": _notebook,
    "delayed_nesterov": _delayed_nesterov,
    "halos": _halos,
    "fedbuff": _fedbuff,
}
"""For each ``method`` of the settings, a function that returns the algorithm and its
protocol or trace.
"""


def replay(recording: Recording) -> tuple[np.ndarray, Result]:
    """Return our counterpart of the recording's ``params``, and the result of the run."""
    (settings, arrays), n = recording, recording.n
    algorithm, protocol = METHODS[settings["method"]](recording)
    cluster = Cluster()
    if "time_s" in arrays:
        times_s = arrays["time_s"]
        cluster = Cluster(speeds=tuple(1 / arrays["step_s"]))
        if "regions" in settings:
            links = NodeLinks(n // settings["regions"], inter_latency_s=settings["latency_s"])
            cluster = Cluster(speeds=cluster.speeds, links=links)
    else:
        times_s = (
            np.arange(1, len(arrays["params"]) + 1)
            * settings["local_steps"]
            / settings.get("fragments", 1)
        )
    record = Record(
        times_s=tuple(times_s[is_observable(recording)] + SLACK_S), states=True, evaluate=False
    )
    problem = problem_of(recording)
    if isinstance(protocol, Trace):
        per_round = len(protocol) // len(times_s)
        record = Record(
            events=tuple(range(per_round, len(protocol) + 1, per_round)),
            states=True,
            evaluate=False,
        )
        result = decentral.replay(protocol, problem, algorithm, record=record)
    else:
        stop_s = times_s[-1] + 2 * SLACK_S
        result = decentral.simulate(
            problem,
            named("complete", n=n),
            algorithm,
            protocol,
            cluster=cluster,
            stop=stop_s,
            record=record,
        )
    params = np.stack([_flat_params(state) for state in result.states])
    # Row 0 of a run with servers is the global server's.
    return params[:, :1] if "time_s" in arrays else params, result


def is_observable(recording: Recording) -> np.ndarray:
    """Return which rows of ``params`` can be recorded by time: of several messages at one
    instant, only the last.
    """
    if "time_s" not in recording.arrays:
        return np.ones(len(recording.arrays["params"]), bool)
    return np.diff(recording.arrays["time_s"], append=np.inf) > 2 * SLACK_S


def _flat_params(state: Any) -> np.ndarray:
    """Return the models of all workers or servers, shape ``(count, P)``."""
    x = np.concatenate([np.reshape(leaf, (len(leaf), -1)) for leaf in state.x], axis=1)
    return x / np.asarray(state.w)[:, None] if hasattr(state, "w") else x
