"""The rejection of methods that a user's algorithm defines, but that a run would never call.

Such a run would silently compute the result of the parent class. A class that declares several
communication patterns may have methods that only some of these patterns call.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
from collections.abc import Collection
from typing import Any

import jax

from decentral._internal.debugging import unobserved
from decentral._internal.pytrees import PyTree
from decentral.algorithm import Algorithm
from decentral.algorithm.base import declared_requirements, defines_global_params, is_built_in
from decentral.errors import Conflict
from decentral.executor.program import ExecutionContext, Program, of_first_worker
from decentral.executor.start import Start
from decentral.problem import Problem
from decentral.simulation.shapes import shapes_of
from decentral.simulation.traced_code import traced_code
from decentral.trace.ops import COLLECT, DELIVER, DEPOSIT

_IN_ROUNDS = {"mix", "push_sum", "average", "pairs"}
_WITH_SERVER = {"sync", "quorum"}
_LOCAL_STEPS = {"exchange", "push", *_IN_ROUNDS, *_WITH_SERVER}
_PIPELINES = {"stages", "feedback"}
_WITH_MESSAGES = {"dual_exchange", *_LOCAL_STEPS, *_PIPELINES}
_CALLING_PATTERNS = {
    "update": {"gradient", *_LOCAL_STEPS},
    "reduce": {"batches"},
    "query_point": {"gradient", "batches", *_LOCAL_STEPS},
    "flow": {"gradient", "batches", "dual_exchange", *_LOCAL_STEPS},
    "after_average": _IN_ROUNDS,
    **dict.fromkeys(("init_server", "serve", "collect", "respond"), _WITH_SERVER),
    "forward_backward": {"stages"},
    "backward": {"stages"},
    "forward_error": {"feedback"},
    "feedback_update": {"feedback"},
}
"""The communication patterns under which the executors call a method themselves."""
_REPLACEMENTS = {
    "gradient": ("update",),
    "batches": ("reduce",),
    "dual_exchange": ("message", "receive"),
    "sync": ("update", "serve", "receive"),
    "stages": ("descend", "forward", "backward", "forward_backward"),
    "feedback": ("descend", "forward", "forward_error", "feedback_update"),
}
"""The methods that do the work under a pattern, unless these are ``update`` and ``receive``."""


def check_messages_are_sent(algorithm: Algorithm, patterns: Collection[str]) -> None:
    """Reject methods for messages in a class whose workers only ever send gradients."""
    if not _WITH_MESSAGES.isdisjoint(patterns) or _has_modes(algorithm):
        return
    for method in ("message", "decode", "receive"):
        if _is_overridden(algorithm, method):
            raise Conflict(
                "algorithm",
                f"{type(algorithm).__name__} defines {method}, which the run would never call, "
                "because the workers send exact gradients to a single global model. Remove the "
                "method. To compress the gradients of an all-reduce, use DiLoCo(1.0, "
                "local_steps=1, outer_optimizer=..., compressor=...). With a server, use "
                "FedBuff(..., local_steps=1, compressor=...).",
            )


def check_overrides(
    algorithm: Algorithm, start: Start, context: ExecutionContext, elements: dict[str, PyTree]
) -> None:
    """Reject an algorithm that has a method of its own which would have no effect on a run."""
    if is_built_in(algorithm):
        return
    program = start.program
    declared = declared_requirements(algorithm).patterns
    # A replay may have other events than the algorithm declares.
    check_messages_are_sent(algorithm, {*declared, *(op.pattern for op in program.ops)})
    _check_serve(algorithm, program)
    _check_after_average(algorithm, program)
    replacements = _REPLACEMENTS.get(declared[0], ("update", "receive"))
    suspects = {
        method
        for method, callers in _CALLING_PATTERNS.items()
        if callers.isdisjoint(declared) and _is_overridden(algorithm, method)
    }
    # A class that is written from scratch may complete the interface, as Continuized does.
    for method in ("update", "query_point"):
        if _owner(algorithm, method) is _owner(algorithm, replacements[0]):
            suspects.discard(method)
    has_trained = start.trace.gradients_of_workers.any() or "dual_exchange" in declared
    if not suspects or not has_trained or _has_modes(algorithm):
        return
    # The other methods of the class may call these.
    watched = _WatchedProgram(**vars(program), methods=suspects, results={})
    with unobserved():
        traced_code(dataclasses.replace(start, program=watched), context, elements)
    if uncalled := suspects - watched.results.keys():
        raise Conflict(
            "algorithm",
            f"{type(algorithm).__name__} defines {min(uncalled)}, which a run with the pattern "
            f"{declared[0]!r} never calls. Move its code to {' or '.join(replacements)}.",
        )


def _check_after_average(algorithm: Algorithm, program: Program) -> None:
    """Reject gossip without rounds if it would forever evaluate the initial model."""
    renews_copy = defines_global_params(algorithm) and _owner(algorithm, "after_average")
    gossips = any(op.pattern in ("exchange", "push") for op in program.active())
    if renews_copy and gossips and not program.active_groups():
        raise Conflict(
            "protocol",
            f"{type(algorithm).__name__} renews its global model in after_average, which a run "
            "calls only in synchronous rounds. Use Rounds(), or renew the model in receive.",
        )


def _check_serve(algorithm: Algorithm, program: Program) -> None:
    """Reject an override of ``serve`` where the server calls ``collect`` or ``respond`` itself."""
    has_quorum = COLLECT.name in program.occurs or DEPOSIT.name in program.occurs
    has_sampling = DELIVER.name in program.occurs
    if not (has_quorum or has_sampling) or not _is_users(algorithm, "serve"):
        return
    calls_collect, changes_reply = _effects_of_serve(algorithm, program.problem)
    has_own_quorum = _is_users(algorithm, "collect") or _is_users(algorithm, "respond")
    if has_own_quorum and not calls_collect:  # The class has one form for each kind of server.
        return
    name = type(algorithm).__name__
    if has_quorum:
        raise Conflict(
            "algorithm",
            f"{name} overrides serve, which a server with a quorum or a grace window never calls. "
            "Override collect or respond instead, which every server calls.",
        )
    if changes_reply:
        raise Conflict(
            "algorithm",
            f"{name} changes the reply in serve, but sampled clients download the model through "
            "respond. Override respond instead, which every server calls.",
        )


@unobserved()
def _effects_of_serve(algorithm: Algorithm, problem: Problem) -> tuple[bool, bool]:
    """Return whether ``serve`` calls ``collect``, and whether its reply is not ``respond``'s."""
    shapes = shapes_of(problem, algorithm)
    watched: Any = copy.copy(of_first_worker(algorithm, problem.dtype))
    results: dict[str, Any] = {}
    for method in ("collect", "respond"):
        _watch(watched, method, results)
    changes_reply = False

    def serve(server, message, key):
        nonlocal changes_reply
        if problem.model is not None:
            server, message = server.algorithm, message.payload
        message = watched.decode(message)
        server, reply = watched.serve(server, message, key)
        _, usual_reply = results.get("respond") or watched.respond(server, message)
        identities = [list(map(id, jax.tree.leaves(tree))) for tree in (reply, usual_reply)]
        changes_reply = identities[0] != identities[1]

    jax.eval_shape(serve, shapes.server, shapes.message, jax.random.key(0))
    return "collect" in results, changes_reply


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class _WatchedProgram(Program):
    """A program that stores the latest result of some methods of its algorithm in ``results``."""

    methods: Collection[str]
    results: dict[str, Any]

    def algorithm_of(self, *arguments: Any, **keywords: Any) -> Any:
        wrapped = super().algorithm_of(*arguments, **keywords)
        algorithm = wrapped if self.model_state is None else wrapped.algorithm
        for method in self.methods:
            _watch(algorithm, method, self.results)
        return wrapped


def _watch(algorithm: Any, method: str, results: dict[str, Any]) -> None:
    """Let one instance of an algorithm store the result of each call of a method."""
    original = getattr(algorithm, method)

    def watched(*arguments, **keywords):
        results[method] = original(*arguments, **keywords)
        return results[method]

    vars(algorithm)[method] = watched


def _owner(algorithm: Algorithm, method: str) -> type | None:
    """Return the class that defines an algorithm's method, or None if that is ``Algorithm``."""
    owner = next((cls for cls in type(algorithm).__mro__ if method in vars(cls)), None)
    return None if owner is Algorithm else owner


def _is_users(algorithm: Algorithm, method: str) -> bool:
    owner = _owner(algorithm, method)
    return owner is not None and not owner.__module__.startswith("decentral.")


def _has_modes(algorithm: Any) -> bool:
    """Return whether the user's ``requirements`` reads a setting that may select other patterns."""
    if not _is_users(algorithm, "requirements"):
        return False
    read_names = inspect.unwrap(type(algorithm).requirements).__code__.co_names
    settings = [field.name for field in dataclasses.fields(algorithm) if field.name in read_names]
    return any(isinstance(getattr(algorithm, name), str | bool | tuple) for name in settings)


def _is_overridden(algorithm: Algorithm, method: str) -> bool:
    """Return whether the user has written a method of the interface for the present patterns."""
    classes = type(algorithm).__mro__
    built_in = [cls for cls in classes if cls.__module__.startswith("decentral.")]
    is_documented = method == "serve" or any(method in vars(cls) for cls in built_in)
    # A subclass that declares other patterns inherits methods that only its parent needs.
    declares_patterns = _owner(algorithm, "requirements") or Algorithm
    parents = [cls for cls in declares_patterns.__mro__[1:] if issubclass(cls, Algorithm)]
    is_inherited = _owner(algorithm, method) in parents
    return is_documented and _is_users(algorithm, method) and not is_inherited
