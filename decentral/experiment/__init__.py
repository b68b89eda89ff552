"""Running things: simulate, replay, results; specs, run folders and the packaged experiments.

Names are loaded on first use: reading run folders costs no JAX.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from decentral.experiment.comparison import Comparison, load
    from decentral.experiment.divergence import Diverged
    from decentral.experiment.entry import replay, simulate
    from decentral.experiment.gradient_tuning import GradientTuning, tune_by_gradient
    from decentral.experiment.imports import register
    from decentral.experiment.meta import meta_train
    from decentral.experiment.record import Record
    from decentral.experiment.reports import report
    from decentral.experiment.result import Result
    from decentral.experiment.run import resume
    from decentral.experiment.simulation import Simulation
    from decentral.experiment.spec import Spec, load_spec
    from decentral.experiment.sweep_folder import Sweep
    from decentral.experiment.sweeps import sweep
    from decentral.experiment.tasks import ProblemTask

_HOME_OF = {
    "Comparison": "comparison",
    "Diverged": "divergence",
    "GradientTuning": "gradient_tuning",
    "ProblemTask": "tasks",
    "Record": "record",
    "Result": "result",
    "Simulation": "simulation",
    "Spec": "spec",
    "Sweep": "sweep_folder",
    "load": "comparison",
    "load_spec": "spec",
    "meta_train": "meta",
    "register": "imports",
    "replay": "entry",
    "report": "reports",
    "resume": "run",
    "simulate": "entry",
    "sweep": "sweeps",
    "tune_by_gradient": "gradient_tuning",
}
__all__ = [
    "Comparison", "Diverged", "GradientTuning", "ProblemTask",
    "Record", "Result", "Simulation", "Spec", "Sweep", "load", "load_spec", "meta_train", "register", "replay",
    "report", "resume", "simulate", "sweep", "tune_by_gradient",
]  # fmt: skip


def __getattr__(name: str):
    if name in _HOME_OF:
        return getattr(importlib.import_module(f"{__name__}.{_HOME_OF[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
