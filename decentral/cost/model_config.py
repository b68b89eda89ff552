"""Reading of the tables ``[model]`` and ``[parallelism]`` of a cost scenario."""

from __future__ import annotations

import json
import os
import string
import warnings
from collections.abc import Callable, Mapping
from dataclasses import fields
from importlib.resources import files
from pathlib import Path
from typing import Any

from decentral.cost.config_tables import build_table, reporting_all
from decentral.cost.step.layout import Layout
from decentral.cost.workload.huggingface import read_config, translate_config
from decentral.cost.workload.models import LatentAttention, Measured, MoE, ResNet, Transformer, Workload
from decentral.errors import Conflict, InvalidInput, RunWarning, check_choice, check_number

MODELS: dict[str, Any] = json.loads(files("decentral.cost").joinpath("models.json").read_text("utf-8"))
"""The packaged transformers by name, each with its dimensions and their source."""
COUNTS = {"k": 1e3, "m": 1e6, "b": 1e9, "t": 1e12}
WORKLOADS = {"transformer": Transformer, "resnet": ResNet, "measured": Measured}
Measure = Callable[[Any, list[str]], Workload]
"""A function that turns a ``[problem]`` table into a workload. It needs JAX, which this package does not import."""


def read_model(
    tables: Mapping[str, Any], wrong: list[str], notes: list[str], measure: Measure | None = None
) -> Workload | None:
    """Return the neural network whose training cost is to be estimated, as described in an input file of ``decentral cost``.

    The file either gives the architecture in a ``[model]`` table, or gives a training problem in a ``[problem]`` table. The FLOPs
    of a problem have to be measured.

    Args:
        tables: The contents of the file.
        wrong: A list to which error messages are appended. The result is None if ``[model]`` has invalid entries.
        notes: A list to which remarks for the cost report are appended.
        measure: The function that measures a ``[problem]`` table. It is required only if the file has one.
    """
    if "problem" in tables:
        if "model" in tables:
            wrong.append(
                "model: the cost scenario has both a [model] and a [problem] table. Remove one of them"
            )
        if measure is None:
            message = (
                "The scenario has a [problem] table, but no function was given to count its FLOPs. Pass "
                "measure=decentral.spec.build.measured_workload to load_scenario. Alternatively, use the command "
                "decentral cost, or replace [problem] with a [model] table."
            )
            raise Conflict("problem", message)
        return measure(tables["problem"], notes)
    table = expand_model(tables.get("model"), notes)
    kind = check_choice("model.kind", table.pop("kind", "transformer"), WORKLOADS)
    inside = {"moe": MoE, "latent": LatentAttention} if kind == "transformer" else {}
    parts = {
        part: build_table(f"model.{part}", table.pop(part), what, wrong)
        for part, what in inside.items()
        if part in table
    }
    return None if None in parts.values() else build_table("model", table, WORKLOADS[kind], wrong, **parts)


def expand_model(given: Any, notes: list[str] | None = None) -> dict[str, Any]:
    """Expand a model's name, size or Hugging Face configuration into a ``[model]`` table with explicit dimensions.

    Args:
        given: A name such as ``"llama3_8b"``, a size such as ``"1b"``, the path or the contents of a ``config.json``, or a
            ``[model]`` table. If the table has a ``name``, its other keys override those of the named model.
        notes: A list that receives remarks on the source of the dimensions and on any parts of the model that the estimate omits.
            With None, the omitted parts are reported as warnings.

    Raises:
        InvalidInput: The name is unknown, or the configuration is unreadable or has layers that the cost model does not support.
    """
    if isinstance(given, str | os.PathLike):
        given = {"name": given}
    if not isinstance(given, Mapping):
        raise InvalidInput(
            "model",
            given,
            "a [model] table or the name of a model",
            "A cost scenario needs either [model] or [problem].",
        )
    table, omitted = dict(given), []
    if table.keys() & {"model_type", "architectures", "num_hidden_layers"}:
        name, (known, source, omitted) = "config.json", translate_config(table)
        table = {field.name: table[field.name] for field in fields(Transformer) if field.name in table}
        table.pop("head_dim", None)  # This key belongs to the configuration, where it may be null.
    elif "name" not in table:
        return table
    elif is_config_path(name := table.pop("name")):
        known, source, omitted = translate_config(read_config(name))
    else:
        sized = isinstance(name, str) and name[:1].isdecimal()
        known = _of_size(name) if sized else dict(MODELS[check_choice("model.name", name, MODELS)])
        source = known.pop("source")
    if notes is not None:
        notes += [f"model {name}: {line}" for line in (source, *omitted)]
    elif omitted:
        warnings.warn(f"model {name}: {' '.join(omitted)}", RunWarning, stacklevel=2)
    for part in {"moe", "latent"} & known.keys():
        if isinstance(table.get(part), Mapping):
            table[part] = known[part] | table[part]
    return known | table


def is_config_path(name: Any) -> bool:
    """Return whether a model's name is really the path of a Hugging Face ``config.json`` or of its folder."""
    if not isinstance(name, str):
        return isinstance(name, os.PathLike)
    if name in MODELS:
        return False
    return name.endswith(".json") or "/" in name or os.path.isfile(Path(name, "config.json"))


def _of_size(name: str) -> dict[str, Any]:
    """Choose the dimensions of a transformer with a given number of parameters, such as ``"1b"`` for one billion.

    The hidden width is about 100 times the number of layers.
    """
    parameters, vocab = check_number("model.name", amount("model.name", name, COUNTS), 2e7, 1e13), 32768
    # The width is rounded so that the heads can be divided among tensor-parallel devices.
    unit = 128 if parameters < 3e8 else 512 if parameters < 5e9 else 1024
    hidden = unit * max(round((parameters * 100 / 14) ** (1 / 3) / unit), 1)
    layers = max(round((parameters - vocab * hidden) / (12 * hidden**2)), 1)
    shape = {
        "layers": layers,
        "hidden": hidden,
        "heads": hidden // 128,
        "ffn": 4 * hidden,
        "vocab": vocab,
        "sequence": 2048,
    }
    return shape | {"tied": True, "source": f"assumed: {layers} layers of width {hidden}"}


def amount(name: str, given: str | float, units: Mapping[str, float]) -> float:
    """Parse a positive quantity that is either a number or a string with a unit suffix, such as ``"1.5b"`` for 1.5e9.

    Args:
        name: The name of the setting, for error messages.
        given: The number or the string.
        units: The multiplier of each allowed suffix.

    Raises:
        InvalidInput: The value is not a positive number, with or without an allowed suffix.
    """
    digits = str(given).lower().rstrip(string.ascii_lowercase)
    try:
        value = float(digits) * {"": 1, **units}[str(given).lower()[len(digits) :]]
    except (ValueError, KeyError):
        raise InvalidInput(
            name, given, f"a number, optionally followed by one of the suffixes {', '.join(units)}"
        ) from None
    return check_number(name, value, 0, 1e30, above=True)


def model_from(given: str | os.PathLike | Mapping[str, Any]) -> Workload:
    """Return a model's shape for cost estimates, given its name, its size, its dimensions or a Hugging Face configuration.

    Args:
        given: The model, in one of these forms:

            - The name of a built-in model, such as ``"llama3_8b"``.
            - A number of parameters, such as ``"1b"``.
            - A dictionary of dimensions, with the same keys as the ``[model]`` table of a file for ``decentral cost``.
            - A Hugging Face ``config.json``, given by its path, its folder or its contents.

    Raises:
        InvalidInput: The description is invalid, or the model has layers that the cost model does not support.
    """
    return reporting_all(lambda wrong: read_model({"model": expand_model(given)}, wrong, []))


def layout_from(table: Mapping[str, Any]) -> Layout:
    """Convert a ``[parallelism]`` table into a ``Layout``, which describes how a model is split over devices.

    Raises:
        InvalidInputs: The table is invalid. The message lists all its problems.
    """
    return reporting_all(lambda wrong: build_table("parallelism", table, Layout, wrong))
