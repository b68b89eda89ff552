"""A synthetic run folder for tests that read one."""

import numpy as np
import tomli_w

from decentral import topology
from decentral.analysis.statistics import (
    AXES,
    final_metrics,
    time_to_target,
    time_to_target_summary,
)
from decentral.protocol import Environment, Poisson, StopAtTime
from decentral.storage.folder import write_arrays, write_json
from decentral.trace.merging import merge


def trace_of(n=6, seeds=(0, 1, 2), horizon_s=20.0):
    environment = Environment(topology.named("ring", n=n))
    return merge([Poisson().timeline(environment, StopAtTime(horizon_s), seed) for seed in seeds])


def make_run(
    path, names=("gossip", "a2cid2"), *, status="finished", title="a run", seeds=3, records=12
):
    """Create a run folder like those of :mod:`decentral.experiment.run`, without
    running anything.
    """
    path.mkdir(parents=True)
    generator = np.random.default_rng(0)
    time_s = np.linspace(0, 20, records)
    metrics = {}
    for rank, name in enumerate(names):
        loss = np.exp(-(0.1 + 0.1 * rank) * time_s) + 0.01 * generator.random((seeds, records))
        metrics[name] = {
            "time_s": np.tile(time_s, (seeds, 1)),
            "gradients": np.tile(6 * time_s, (seeds, 1)),
            "samples": np.tile(48 * time_s, (seeds, 1)),
            "updates": np.tile(6 * time_s, (seeds, 1)),
            "bytes": np.tile(1e5 * time_s, (seeds, 1)),
            "exchanges": np.tile(3 * time_s, (seeds, 1)),
            "loss": loss,
            "consensus_distance": loss**2,
            "validation_accuracy": 1 - loss / 2,
        }
    spec = {
        "name": title,
        "topology": {"kind": "ring", "n": 6},
        "problem": {"kind": "digits", "partition": "label"},
        "stop": {"kind": "time", "time_s": 20.0},
        "algorithm": [{"kind": "gossip", "name": name} for name in names],
    }
    manifest = {
        "status": status,
        "name": title,
        "start": "2026-01-01T00:00:00+00:00",
        "end": None,
        "seeds": list(range(seeds)),
        "trace": dict.fromkeys(names, names[0]),
        "paired": "trace",
        "command_line": ["decentral", "run", title],
        "versions": {"decentral": "0", "jax": "0"},
        "error": None if status == "finished" else "interrupted",
        "steps": dict.fromkeys(names, "given"),
        "trace_hash": {names[0]: [str(path)] * seeds},
        "wall_s": {name: {"run": 1.0} for name in names},
    }
    (path / "spec.toml").write_text(tomli_w.dumps(spec))
    write_json(path / "manifest.json", manifest)
    arrays = {
        f"{name}/{key}": values for name, found in metrics.items() for key, values in found.items()
    }
    write_arrays(path / "metrics.npz", arrays)
    file = f"trace_{names[0]}.npz"
    if "/" not in file:
        trace_of(seeds=range(seeds)).save(path / file)
    if status == "finished":
        entries = {}
        for name, found in metrics.items():
            target = {
                axis: time_to_target_summary(time_to_target(found[axis], found["loss"], 0.3))
                for axis in AXES
                if axis in found
            }
            entries[name] = {
                "seeds": manifest["seeds"],
                "final": final_metrics(found),
                "events": 100,
                "hyper_parameters": {"alpha": 0.5, "optimizer": {"kind": "sgd"}},
                "to_target": {"metric": "loss", "target": 0.3} | target,
            }
        summary = {
            "name": title,
            "seeds": manifest["seeds"],
            "paired": "trace",
            "algorithms": entries,
        }
        write_json(path / "summary.json", summary)
    return path
