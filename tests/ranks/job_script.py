"""A user's script, which test_job.py runs on two ranks.

Each rank writes what it saw to ``report_RANK.json``.
"""

import json
import os
import sys
import warnings
from pathlib import Path

import jax.numpy as jnp
import numpy as np

import decentral
from decentral.cli.main import main as command_line
from decentral.loggers import CSVLogger

SPEC = """
name = "small"
topology = { kind = "ring", n = 4 }
problem = { kind = "quadratic", d = 3, dtype = "float32" }
record = { count = 2 }
stop = { kind = "time", time_s = 4.0 }
tune = { seeds = 1, algorithm.optimizer.learning_rate = [0.01, 0.1] }
algorithm = [{ kind = "gossip" }]
"""


def loss(params, state, batch, key):
    return ((batch["x"] @ params - batch["y"]) ** 2).mean(), state


def regression(initial: float = 0.0, data_seed: int = 0) -> decentral.Problem:
    params = jnp.full(3, initial, jnp.float32)
    inputs = np.random.default_rng(data_seed).normal(size=(32, 3)).astype(np.float32)
    return decentral.Problem.from_loss(
        loss, params, {"x": inputs, "y": inputs.sum(1)}, n=4, batch_size=4
    )


def gossip(learning_rate: float = 0.1) -> decentral.Gossip:
    return decentral.Gossip({"kind": "sgd", "learning_rate": learning_rate})


def error_of(function, *arguments, **options) -> str:
    try:
        function(*arguments, **options)
    except decentral.InvalidInput as error:
        return str(error)
    return "no error"


def main() -> None:
    decentral.ranks.initialize()
    rank = decentral.ranks.rank()
    problem = (
        regression()
    )  # This creates an array before any function of the package has connected the ranks.
    written = set()

    def audit(event: str, arguments: tuple) -> None:
        if event == "os.rename" and Path(arguments[1]).resolve().is_relative_to(Path.cwd()):
            written.add(os.path.relpath(arguments[1]))

    def simulate(**changes) -> decentral.Result:
        defaults = {
            "problem": problem,
            "topology": "ring",
            "algorithm": gossip(),
            "record": {"count": 2},
        }
        return decentral.simulate(**defaults | changes, stop=decentral.StopAtGradients(8))

    sys.addaudithook(audit)
    warnings.warn("the script's own warning", stacklevel=1)
    evaluations = []
    result = simulate(
        cluster={"compute": {"kind": "measured"}},
        callback=[CSVLogger("own.csv"), evaluations.append],
        progress=True,
    )
    result.save("saved")
    decentral.run("spec.toml", log=["csv"], plot=False)
    status = command_line(["resume", "runs/small-001", "--stop", "6"])

    errors = {
        "different initial model": error_of(simulate, problem=regression(initial=rank)),
        "different data set": error_of(simulate, problem=regression(data_seed=rank)),
        "different sequence of events": error_of(simulate, seeds=[rank]),
        "different algorithm": error_of(simulate, algorithm=gossip(0.1 + rank)),
        "different value of initial": error_of(simulate, initial=np.full(3, rank, np.float32)),
        "different value of name, record": error_of(simulate, record={"count": 2 + rank}),
        "cannot be batched": error_of(simulate, executor="batched"),
        "would run once": error_of(decentral.sweep, "spec.toml", {"topology.n": [4, 8]}),
        "is not empty": error_of(result.save, "saved"),
        "does not see the same folder": error_of(
            decentral.resume, "elsewhere" if rank else "runs/small-001"
        ),
    }
    report = {
        "errors": errors,
        "status": status,
        "evaluations": len(evaluations),
        "time_s": result.metrics["time_s"].tolist(),
        "model": np.asarray(result.model()).tolist(),
        "written": sorted(written),
    }
    Path(f"report_{rank}.json").write_text(json.dumps(report))


if __name__ == "__main__":
    main()
