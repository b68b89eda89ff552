"""The checks of a user's own subclass of ``Problem``."""

from __future__ import annotations

import difflib
import inspect
import re
from typing import Any

import jax
import numpy as np

from decentral._internal.arrays import program_digest
from decentral._internal.pytrees import PyTree
from decentral.errors import Conflict, check_integer, check_number

_ARGUMENTS = {
    "initial": ("key",),
    "loss": ("params", "worker"),
    "stochastic_gradient": ("params", "worker", "key"),
    "gradient": ("params", "shards", "worker", "key", "count"),
}


def missing_member(problem: Any, member: str) -> Conflict:
    """Return the error for a subclass that lacks a required member."""
    return Conflict(
        "problem",
        f"{type(problem).__name__} does not define {member}. A subclass of Problem needs the "
        "attribute n_workers and the methods initial(self, key) and loss(self, params, worker).",
    )


def noise_needs_count(problem: Any) -> Conflict:
    """Return the error for a problem whose noise does not follow from a shard and a key alone."""
    return Conflict(
        "problem",
        f"This {type(problem).__name__} adds its noise in gradient(params, shards, worker, key, "
        "count). Call that method, or full_gradient(params, shard) for the exact gradient.",
    )


def check_gradient_is_used(problem: Any) -> None:
    """Reject a subclass of a built-in problem whose ``stochastic_gradient`` no run would call."""
    if problem._overrides("stochastic_gradient") and not problem._overrides("gradient"):
        message = (
            f"{type(problem).__name__} defines stochastic_gradient, but the runs of a "
            f"{problem._built_in_class.__name__} never call it. Derive your class from Problem "
            "instead, and let it call the methods of the built-in problem."
        )
        raise Conflict("problem", message)


def check_subclass(problem: Any) -> None:
    """Check that a problem's members exist, fit together and can be compiled."""
    n_workers = check_integer("problem.n_workers", problem.n_workers, 1)
    for name, lowest in {"L": 0.0, "mu": -np.inf}.items():
        if (value := getattr(problem, name)) is not None:
            check_number(f"problem.{name}", np.asarray(value).tolist(), lowest, above=True)
    for name in ("model", "stages", "weights"):
        value = getattr(problem, name)
        if value is not None and str(value) not in ("workers", "samples"):
            message = f"The attribute {name} has another meaning in Problem. Rename yours."
            raise Conflict("problem", message)
    _check_signatures(problem)
    if not problem._has_own_gradient:
        _check_no_misspelled_gradient(problem)
    shapes = [np.shape(leaf) for leaf in jax.tree.leaves(problem.shards)]
    if {shape[:1] for shape in shapes} not in ({(1,)}, {(n_workers,)}):
        raise Conflict(
            "problem.shards",
            f"The arrays have the shapes {shapes[:4]}, but each needs one row for each of the "
            f"{n_workers} workers. Stack the workers' data along the first axis.",
        )
    try:
        program, (params, _, gradient) = problem._traced()
    except jax.errors.JAXTypeError as error:
        raise Conflict(
            "problem",
            f"JAX cannot compile {type(problem).__name__} ({type(error).__name__}). Compute with "
            "jax.numpy instead of NumPy, convert an array with jnp.asarray before you index it by "
            "the worker, and replace an if on a value by jnp.where.",
        ) from error
    if program_digest(program) != program_digest(problem._traced()[0]):
        raise Conflict(
            "problem",
            f"{type(problem).__name__} gives different results for the same arguments. Its methods "
            "are compiled once, so a draw from NumPy or a counter would never change. Draw from "
            "the argument key with jax.random.",
        )
    check_shapes("gradient", gradient, params)
    if problem.optimum is not None:
        check_shapes("optimum", problem.optimum, params)


def _check_signatures(problem: Any) -> None:
    for name, arguments in _ARGUMENTS.items():
        try:
            inspect.signature(getattr(problem, name)).bind(*arguments)
        except TypeError:
            meant = "stochastic_gradient" if name == "gradient" else name
            raise Conflict(
                "problem",
                f"{type(problem).__name__}.{name} has the wrong form. Define it as the method "
                f"{meant}(self, {', '.join(_ARGUMENTS[meant])}).",
            ) from None


def _check_no_misspelled_gradient(problem: Any) -> None:
    """Reject a member that may be meant to replace the default gradient, which has no noise."""
    own_classes = [
        cls for cls in type(problem).__mro__ if cls.__module__ != "decentral.problem.base"
    ]
    inherited = {
        name for cls in type(problem).__mro__ if cls not in own_classes for name in vars(cls)
    }
    names = {name for owner in (problem, *own_classes) for name in vars(owner)} - inherited
    for name in sorted(names):
        is_similar = difflib.get_close_matches(
            name.lower(), ["stochastic_gradient", "gradient"], cutoff=0.8
        )
        is_named_gradient = re.search(r"grad(ient)?s?(_?fn)?$", name, re.IGNORECASE)
        if is_similar or (is_named_gradient and callable(getattr(problem, name))):
            message = (
                f"{type(problem).__name__} defines {name}, which is never called. Did you mean "
                "stochastic_gradient(self, params, worker, key)? To use the exact gradient of the "
                f"loss, give {name} another name."
            )
            raise Conflict("problem", message)


def check_shapes(name: str, value: PyTree, like: PyTree) -> None:
    """Reject a result of a problem's method unless it has the shapes of ``like``."""
    shapes, expected = jax.tree.map(np.shape, (value, like))
    if shapes != expected:
        message = f"The {name} must have the shape {expected}, but it has the shape {shapes}."
        raise Conflict("problem", message)
