"""Conformance checks that verify that an algorithm has the properties on which the simulator and the theory rely."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from decentral import ranks
from decentral.algorithm import Algorithm
from decentral.algorithm.pipeline import StageAlgorithm
from decentral.arrays import unwrap_keys
from decentral.errors import Conflict, DecentralError, InvalidInput
from decentral.executor.instructions import INSTRUCTIONS, Actor, Local, communicate
from decentral.problem import Problem, from_sample_loss
from decentral.protocol import Environment, Poisson
from decentral.topology import Topology, named

__all__ = ["AlgorithmCheckFailed", "check_algorithm"]

TOLERANCE = {"float32": 1e-5, "float64": 1e-12}
"""The largest rounding error allowed for each precision, relative to the largest magnitude in the compared arrays."""

ATOMIC = ("exchange", "dual_exchange")
"""The communication patterns that are checked with the exchange rates of the Poisson protocol."""

STATES = 4
"""The number of sample states on which each function is checked. It is even, so that they can be paired for exchanges."""


class AlgorithmCheckFailed(DecentralError, AssertionError):
    """The error that :func:`check_algorithm` raises if an algorithm fails at least one check.

    Attributes:
        failures: A dict from the name of each failed check to a description of the failure.
    """

    def __init__(self, algorithm: str, failures: dict[str, str]) -> None:
        self.failures = dict(failures)
        lines = [f"  {check}: {what}" for check, what in failures.items()]
        super().__init__("\n".join([f"{algorithm} fails {len(failures)} check(s):", *lines]))


def check_algorithm(
    algorithm: Algorithm,
    *,
    problem: Problem | None = None,
    topology: Topology | None = None,
    seed: int = 0,
    pattern: str | None = None,
) -> None:
    """Check that an algorithm implements the ``Algorithm`` interface correctly, and raise an error if it does not.

    Use this function to test your own algorithm. It takes a few seconds, and runs these checks:

    * ``resolve``: The algorithm can fill in its unset step sizes for the given problem and graph. Doing so a second time changes
      nothing.
    * ``pytree``: The class is decorated with :func:`decentral.pytree`, and its leaves are numeric scalars. Changing their values
      does not change the pytree structure, so it causes no recompilation.
    * ``traced``: JAX can trace every method, with the hyperparameters traced too.
    * ``shapes``: The algorithm's methods return arrays of consistent shapes and dtypes:

      - ``flow``, ``update``, ``message`` and ``receive`` preserve the structure, shapes and dtypes of a worker's state.
      - ``eval_params`` and ``query_point`` return values with the structure, shapes and dtypes of the parameters.
      - All messages have the same shapes, and no array has a higher precision than the parameters.
      - If the workers synchronize with a server, the same holds for the server's method ``serve``, its state and its replies.

    * ``vmap``: Every method gives the same result when it is compiled and batched over workers as it does for each worker alone.
    * ``flow``: The method ``flow(s, dt)``, which advances a state s by the time dt, satisfies ``flow(s, 0) = s`` and
      ``flow(flow(s, a), b) = flow(s, a + b)``.
    * ``conserved``: The method ``Algorithm.conserved`` returns a quantity whose sum over the workers must not be changed by
      communication. This is checked for a pairwise exchange, an average or a doubly stochastic mixing step.
    * ``pure``: The same arguments give bitwise identical results, and the arguments are not modified.

    All checks except ``resolve`` and ``pytree`` run once per floating-point precision. Their failures are reported with the
    precision, as in ``traced (float32)``.

    If the algorithm keeps a single global model, its workers send no messages, so ``message`` and ``receive`` are not checked.

    Args:
        algorithm: The instance to check. Unset step sizes are filled in first.
        problem: The problem on which the algorithm is checked, in that problem's precision. The default is a strongly convex
            problem whose parameters are a dict of a matrix and a vector. This default problem is used in both float32 and
            float64.
        topology: The graph, which must have as many workers as the problem. The default is a ring.
        seed: The seed of the sample states and of the random keys.
        pattern: The communication pattern to check, such as ``"exchange"`` or ``"mix"``. It must be one of the patterns that the
            algorithm's ``requirements`` method returns. The default is the first of them.

    Raises:
        AlgorithmCheckFailed: At least one check failed. This ``AssertionError`` lists the failures and their magnitudes.
        InvalidInput: ``algorithm`` is not an algorithm or is a pipeline algorithm, or the problem and the topology have different
            numbers of workers.

    Example:
        >>> import decentral
        >>> from decentral.testing import AlgorithmCheckFailed, check_algorithm
        >>> check_algorithm(decentral.Gossip())  # It returns None if all checks pass.
        >>> @decentral.pytree
        ... class Branching(decentral.Gossip):
        ...     def flow(self, state, dt):
        ...         return state if dt > 0 else state  # JAX cannot trace this condition.
        >>> try:
        ...     check_algorithm(Branching())
        ... except AlgorithmCheckFailed as error:
        ...     print(list(error.failures))
        ['traced (float32)', 'traced (float64)']
    """
    ranks.require_one_process("The check of an algorithm")
    if not isinstance(algorithm, Algorithm):
        raise InvalidInput(
            "algorithm",
            algorithm,
            "an instance of a subclass of decentral.Algorithm",
            "If you passed the class itself, pass an instance instead, such as Gossip() instead of Gossip.",
        )
    if isinstance(algorithm, StageAlgorithm):
        raise InvalidInput(
            "algorithm",
            type(algorithm).__name__,
            "an algorithm whose workers hold whole models",
            "check_algorithm does not support pipeline algorithms.",
        )
    n = problem.n_workers if problem is not None else topology.n if topology is not None else 6
    if topology is None:
        topology = named("ring", n=n)
    if topology.n != n:
        raise Conflict(
            "topology.n",
            f"The topology has {topology.n} workers, but the problem has {n}. Use the same number for both.",
            topology.n,
        )
    # Without x64, JAX would silently convert an accidental float64 constant to float32. The float64 checks need x64 too.
    with jax.enable_x64(True):
        problems = [_small_problem(n, dtype, seed) for dtype in TOLERANCE] if problem is None else [problem]
        name, failures = type(algorithm).__name__, {}
        for each in problems:
            found = _attempt(failures, "resolve", lambda p=each: _resolve(algorithm, p, topology, pattern))
            if found is None:
                break
            resolved, environment, checked_pattern = found
            _attempt(failures, "pytree", lambda a=resolved: _check_pytree(a))
            if "pytree" in failures:
                break
            _run_checks(_Bench.of(resolved, environment, each, seed, checked_pattern), failures)
    if failures:
        raise AlgorithmCheckFailed(name, failures)


class _Failed(Exception):
    """The exception by which one check of :func:`check_algorithm` reports its failure. The message says what went wrong."""


def _attempt(failures: dict[str, str], check: str, function: Callable[[], Any]) -> Any:
    """Run one check and return its result. If it raises an exception, record that in ``failures`` and return None."""
    try:
        return function()
    except _Failed as verdict:
        failures.setdefault(check, str(verdict))
    except Exception as error:  # Any exception from the user's algorithm counts as a failure.
        failures.setdefault(check, _first_line(error))
    return None


def _first_line(error: Exception) -> str:
    return f"{type(error).__name__}: {next(iter(str(error).strip().splitlines()), '')}"


def _run_checks(bench: _Bench, failures: dict[str, str]) -> None:
    def attempt(check: str, function: Callable, *arguments: Any) -> Any:
        return _attempt(failures, f"{check} ({bench.dtype})", lambda: function(bench, *arguments))

    functions = _functions(bench)
    traced = attempt("traced", _trace, functions)
    if traced is None or not attempt("shapes", _check_shapes, *traced):
        return  # The remaining checks would fail for the same reason.
    batched = _batched(functions)
    samples = attempt("vmap", _samples, batched)
    if samples is None:
        return
    attempt("flow", _check_flow, batched, samples)
    attempt("conserved", _check_conserved, samples)
    values = attempt("pure", _check_pure, functions, samples)
    if values is not None:
        attempt("vmap", _check_vmap, batched, samples, values)


# -- Test setup --------------------------------------------------------------------------------------------------------


@dataclasses.dataclass(frozen=True)
class _Bench:
    """The inputs that all checks of :func:`check_algorithm` share, which are an algorithm, a problem, a graph and a precision.

    The attribute ``algorithm`` is the algorithm under test, with its step sizes filled in. The attribute ``as_arrays`` is a copy
    whose hyperparameters are arrays of the precision ``dtype``, as they are in a simulation.
    """

    algorithm: Algorithm
    as_arrays: Any
    problem: Problem
    environment: Environment
    dtype: str
    seed: int
    pattern: str

    @classmethod
    def of(
        cls, algorithm: Algorithm, environment: Environment, problem: Problem, seed: int, pattern: str
    ) -> _Bench:
        dtype = np.dtype(problem.dtype).name
        as_arrays = jax.tree.map(lambda leaf: jnp.asarray(leaf, dtype), algorithm)
        return cls(algorithm, as_arrays, problem, environment, dtype, seed, pattern)

    @property
    def topology(self) -> Topology:
        """The communication graph on which the algorithm is checked, with the exchange rates that a run would use."""
        assert isinstance(self.environment.topology, Topology)
        return self.environment.topology

    @property
    def sends(self) -> bool:
        """Whether the algorithm under test exchanges messages. It does not if all workers update a single shared model."""
        return self.pattern not in ("gradient", "batches")

    @property
    def has_server(self) -> bool:
        """Whether workers communicate with a server instead of with each other."""
        return self.pattern == "sync"

    @property
    def tolerance(self) -> float:
        return TOLERANCE[self.dtype]

    def actor(self, algorithm, state, elapsed, worker, key) -> Actor:
        def oracle(params, key, count):
            return self.problem.oracle(algorithm.oracle)(params, self.problem.shards, worker, key, count)

        return Actor(state, elapsed, jnp.uint32(0), algorithm, oracle, key, None, worker)


def _small_problem(n: int, dtype: str, seed: int) -> Problem:
    """Return the default problem of :func:`check_algorithm`, a quadratic with strong convexity 1 and smoothness 2.

    Its parameters are a dict of a matrix and a vector.
    """
    rng = np.random.default_rng(seed)
    data = {
        "curvature": 1 + rng.random((n, 1)),
        "matrix": rng.standard_normal((n, 1, 3, 2)),
        "vector": rng.standard_normal((n, 1, 2)),
    }

    def loss(params, sample):
        away = ((params[name] - sample[name]) ** 2 for name in ("matrix", "vector"))
        return sample["curvature"] / 2 * sum(jnp.sum(square) for square in away)

    def dual(y, shard):
        sample = jax.tree.map(lambda leaf: leaf[0], shard["samples"])
        return {name: sample[name] + y[name] / sample["curvature"] for name in ("matrix", "vector")}

    start = {"matrix": np.zeros((3, 2)), "vector": np.zeros(2)}
    problem = from_sample_loss(loss, start, data, mu=1.0, L=2.0, dual=dual, dtype=dtype)
    return dataclasses.replace(problem, convex=False)  # The checks do not need the optimum.


def _functions(bench: _Bench) -> dict[str, Callable]:
    """Wrap the methods of the algorithm under test as plain functions, so that they can be passed to jit and vmap.

    Returns:
        A dictionary from method names, such as ``"update"``, to functions. Each function takes the algorithm as its first
        argument. The constant ``NEEDS`` lists the remaining arguments for each method.
    """

    def message(algorithm, state, worker, key):
        actor = bench.actor(algorithm, state, jnp.zeros((), bench.dtype), worker, key)
        return algorithm.message(state, Local(actor), key)

    def receive(algorithm, sent, theirs, mine):
        theirs = theirs if bench.has_server else algorithm.decode(theirs)
        return algorithm.receive(sent, theirs, algorithm.decode(mine), 1.0)

    functions = {
        "init": lambda algorithm, params, key: algorithm.init(params, key),
        "flow": lambda algorithm, state, dt: algorithm.flow(state, dt),
        "query_point": lambda algorithm, state: algorithm.query_point(state),
        "update": lambda algorithm, state, gradient, key: algorithm.update(state, gradient, key),
        "eval_params": lambda algorithm, state: algorithm.eval_params(state),
    }
    if bench.has_server:
        functions["init_server"] = lambda algorithm, params, key: algorithm.init_server(params, key)
        functions["serve"] = lambda algorithm, server, mine, key: algorithm.serve(
            server, algorithm.decode(mine), key
        )
        functions["eval_params of a server"] = lambda algorithm, server: algorithm.eval_params(server)
    return functions | ({"message": message, "receive": receive} if bench.sends else {})


NEEDS = {
    "init": ("params", "key"),
    "flow": ("state", "dt"),
    "query_point": ("state",),
    "update": ("state", "gradient", "key"),
    "message": ("state", "worker", "key"),
    "receive": ("sent", "theirs", "mine"),
    "eval_params": ("state",),
    "init_server": ("params", "key"),
    "serve": ("server", "mine", "key"),
    "eval_params of a server": ("server",),
}
"""The names of the sample arguments of each checked method. ``sent`` is the state that ``message`` returned."""


def _batched(functions: dict[str, Callable]) -> dict[str, Callable]:
    """Apply ``jax.jit`` and ``jax.vmap`` to each function in a dictionary, so that it runs on a batch of test inputs.

    Each function calls one method of the algorithm under test. Its first argument is the algorithm, which is not batched.
    """
    return {name: jax.jit(jax.vmap(functions[name], (None, *(0 for _ in NEEDS[name])))) for name in functions}


def _samples(bench: _Bench, batched: dict[str, Callable]) -> dict[str, Any]:
    """Generate realistic inputs on which to test the methods of an algorithm.

    A few workers start from random parameters and run two rounds of updates and communication. Their states and messages then
    serve as the test inputs.

    Args:
        bench: The test setup, which holds the algorithm and the problem.
        batched: The algorithm's methods by name, vmapped over the workers.

    Returns:
        A dictionary from argument names, such as ``"state"`` or ``"gradient"``, to pytrees with a leading worker axis.
    """
    rng = np.random.default_rng(bench.seed)
    template = jax.eval_shape(bench.problem.initial, jax.random.key(0))

    def normal():
        return jax.tree.map(
            lambda leaf: jnp.asarray(rng.standard_normal((STATES, *leaf.shape)), leaf.dtype), template
        )

    samples = {
        "key": jax.random.split(jax.random.key(bench.seed), STATES),
        "worker": jnp.arange(STATES, dtype=jnp.int32) % bench.problem.n_workers,
        "dt": jnp.linspace(0.1, 2.0, STATES, dtype=bench.dtype),
        "params": normal(),
    }

    def step(name):
        return batched[name](bench.as_arrays, *(samples[need] for need in NEEDS[name]))

    def send():
        samples["mine"], samples["sent"] = step("message")
        if bench.has_server:
            samples["server"], samples["theirs"] = step("serve")
        else:
            samples["theirs"] = jax.tree.map(lambda leaf: jnp.roll(leaf, 1, 0), samples["mine"])

    samples["state"] = step("init")
    if bench.has_server:
        samples["server"] = step("init_server")
    for _ in range(2):
        samples["gradient"] = normal()
        samples["state"] = step("update")
        samples["state"] = step("flow")
        if bench.sends:
            send()
            samples["state"] = step("receive")
    if bench.sends:
        send()
    if not np.isfinite(_float_values(samples)).all():
        raise _Failed(
            "The state or a message contains NaN or infinity after two updates and two exchanges from N(0, I) parameters."
        )
    return samples


def _call(
    function: str, functions: dict[str, Callable], bench: _Bench, samples: dict, k: int
) -> tuple[Any, tuple]:
    """Call one method of the algorithm under test, without jit or vmap, and check that it leaves its arguments unchanged.

    Args:
        function: The name of the method, such as ``"update"``.
        functions: A dictionary from method names to functions that call these methods.
        bench: The test setup, which holds the algorithm.
        samples: A batch of test values for each argument, by argument name.
        k: The index in the batch of the values to use.

    Returns:
        A pair with the method's result and the tuple of arguments that it was given.

    Raises:
        _Failed: The method modified its arguments in place.
    """
    arguments = tuple(jax.tree.map(lambda leaf: leaf[k], samples[name]) for name in NEEDS[function])
    leaves = jax.tree.leaves(arguments)
    value = jax.tree.map(jnp.asarray, functions[function](bench.as_arrays, *arguments))
    after = jax.tree.leaves(arguments)
    if len(after) != len(leaves) or any(a is not b for a, b in zip(after, leaves, strict=True)):
        raise _Failed(f"{function} modifies its arguments in place. Return a new state instead.")
    return value, arguments


# -- the checks --------------------------------------------------------------------------------------------------------


def _resolve(
    algorithm: Algorithm, problem: Problem, topology: Topology, pattern: str | None
) -> tuple[Algorithm, Environment, str]:
    requirements = algorithm.requirements(Environment(topology))
    pattern = requirements.patterns[0] if pattern is None else pattern
    if pattern not in requirements.patterns:
        raise _Failed(
            f"The pattern {pattern!r} is not among those in the algorithm's requirements, {requirements.patterns}."
        )
    requirements = dataclasses.replace(requirements, patterns=(pattern,))
    environment = (
        Poisson().environment(topology, requirements)
        if pattern in ATOMIC
        else Environment(topology, requirements=requirements)
    )
    resolved = algorithm.resolve(problem, environment)
    if type(resolved) is not type(algorithm):
        raise _Failed(
            f"resolve must return an instance of {type(algorithm).__name__}, but it returns {resolved!r}."
        )
    again = resolved.resolve(problem, environment)
    if not _same_values(again, resolved):
        raise _Failed(
            f"resolve must leave a resolved algorithm unchanged, but a second call changes {resolved} to {again}."
        )
    return resolved, environment, pattern


def _check_pytree(algorithm: Algorithm) -> None:
    leaves, structure = jax.tree.flatten(algorithm)
    if any(leaf is algorithm for leaf in leaves):
        raise _Failed("The class is not registered as a JAX pytree. Decorate it with @decentral.pytree.")
    for path, leaf in jax.tree_util.tree_flatten_with_path(algorithm)[0]:
        if isinstance(leaf, bool) or not np.issubdtype(np.asarray(leaf).dtype, np.number) or np.ndim(leaf):
            raise _Failed(
                f"The field {jax.tree_util.keystr(path)} = {leaf!r} is not a numeric scalar. "
                "Declare it with decentral.static(...)."
            )
    rebuilt = jax.tree.unflatten(structure, leaves)
    if type(rebuilt) is not type(algorithm) or not _same_values(rebuilt, algorithm):
        raise _Failed(f"Flattening and unflattening the algorithm gives {rebuilt} instead of {algorithm}.")
    other = jax.tree.structure(jax.tree.unflatten(structure, [leaf * 0.9 for leaf in leaves]))
    if other != structure or hash(other) != hash(structure):
        raise _Failed(
            "The pytree structure depends on the hyperparameter values, so every new value would cause a recompilation."
        )


def _same_values(one: Algorithm, other: Algorithm) -> bool:
    (leaves, structure), (others, other_structure) = jax.tree.flatten(one), jax.tree.flatten(other)
    return structure == other_structure and all(
        a is b or bool(a == b) for a, b in zip(leaves, others, strict=True)
    )


def _trace(bench: _Bench, functions: dict[str, Callable]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Check that JAX can trace every method of the algorithm under test, using ``jax.eval_shape``.

    Returns:
        Two dictionaries whose values are pytrees of ``jax.ShapeDtypeStruct``. The first holds the methods' inputs, keyed by
        argument names such as ``"state"``. The second holds their outputs, keyed by method names such as ``"update"``.
    """
    key = jax.eval_shape(lambda: jax.random.key(0))
    params = jax.eval_shape(bench.problem.initial, key)
    scalar = jax.ShapeDtypeStruct((), bench.dtype)
    worker = jax.ShapeDtypeStruct((), jnp.int32)
    given = {"params": params, "gradient": params, "key": key, "dt": scalar, "worker": worker}
    as_arrays = jax.tree.map(lambda leaf: scalar, bench.as_arrays)
    out = {}

    def trace(name):
        try:
            # JAX caches the traced shapes of each function object, so a new lambda is needed to trace it again.
            return jax.eval_shape(
                lambda *a: functions[name](*a), as_arrays, *(given[need] for need in NEEDS[name])
            )
        except Exception as error:
            raise _Failed(f"{name}: {_first_line(error)}") from None

    given["state"] = out["init"] = trace("init")
    if bench.sends:
        out["message"] = trace("message")
        if not isinstance(out["message"], tuple) or len(out["message"]) != 2:
            raise _Failed("message must return a pair (message, state).")
        given["mine"], given["sent"] = out["message"]
        given["theirs"] = given["mine"]
        out["message again"] = trace("message")
    if bench.has_server:
        given["server"] = out["init_server"] = trace("init_server")
        out["serve"] = trace("serve")
        if not isinstance(out["serve"], tuple) or len(out["serve"]) != 2:
            raise _Failed("serve must return a pair (server, reply).")
        served, given["theirs"] = out["serve"]
        if differences := _differences("serve (returned server state)", served, given["server"]):
            raise _Failed("; ".join(differences))
    return given, out | {name: trace(name) for name in functions if name not in out}


def _check_shapes(bench: _Bench, given: dict[str, Any], out: dict[str, Any]) -> bool:
    wrong = []
    made = {"init": "state", "message": "mine", "init_server": "server", "serve": "theirs"}
    for name, tree in ((name, given.get(what)) for name, what in made.items()):
        for path, leaf in jax.tree_util.tree_flatten_with_path(tree)[0]:
            if (
                jnp.issubdtype(leaf.dtype, jnp.floating)
                and leaf.dtype.itemsize > np.dtype(bench.dtype).itemsize
            ):
                where = jax.tree_util.keystr(path) or "the result"
                wrong.append(f"{name}: {where} is {leaf.dtype}, but the parameters are {bench.dtype}")
    for name in ("flow", "update", *(("receive",) if bench.sends else ())):
        wrong += _differences(name, out[name], given["state"])
    if bench.sends:
        wrong += _differences("message (returned state)", out["message"][1], given["state"])
        wrong += _differences("message (second call)", out["message again"][0], given["mine"])
    for name in ("query_point", "eval_params", *(("eval_params of a server",) if bench.has_server else ())):
        wrong += _differences(name, out[name], given["params"])
    if wrong:
        raise _Failed("; ".join(wrong))
    return True


def _check_flow(bench: _Bench, batched: dict[str, Callable], samples: dict) -> None:
    def flow(state, dt):
        return batched["flow"](bench.as_arrays, state, jnp.full(STATES, dt, bench.dtype))

    state = samples["state"]
    _check_tolerance(_gap(flow(state, 0.0), state), bench, "flow(s, 0) differs from s")
    for a, b in ((0.3, 1.1), (4.0, 9.0)):
        gap = _gap(flow(flow(state, a), b), flow(state, a + b))
        _check_tolerance(
            gap,
            bench,
            f"flow is not a semigroup, because flow(flow(s, {a}), {b}) differs from flow(s, {a + b})",
        )


def _check_conserved(bench: _Bench, samples: dict) -> None:
    if not bench.sends or bench.has_server:
        return

    def pick(tree, k):
        return jax.tree.map(lambda leaf: leaf[k], tree)

    def total(algorithm, states):
        return jax.tree.map(lambda *leaves: sum(leaves), *(algorithm.conserved(state) for state in states))

    def sums(algorithm, columns):
        """Let the test workers communicate once, and measure the quantity that the algorithm claims to conserve.

        The workers communicate either in pairs or all in one group, depending on the algorithm.

        Args:
            algorithm: The algorithm under test.
            columns: The workers' states, elapsed times, indices and random keys, each with a leading worker axis.

        Returns:
            A list with one pair ``(before, after)`` per group. These are the sums of ``algorithm.conserved`` over the group's
            workers, just before and just after the communication.
        """

        def actor(own):
            return bench.actor(algorithm, *own)

        ends = [actor(pick(columns, k)) for k in range(STATES)]
        flowed = [algorithm.flow(end.state, end.elapsed) for end in ends]
        if bench.pattern not in ("mix", "average"):
            pairs = [slice(k, k + 2) for k in range(0, STATES, 2)]
            groups = [(flowed[pair], INSTRUCTIONS["exchange"](*ends[pair])) for pair in pairs]
        else:
            weights = _stochastic() if bench.pattern == "mix" else np.full((STATES, STATES), 1 / STATES)

            def combine(messages):
                return jax.tree.map(
                    lambda leaf: jnp.tensordot(weights.astype(leaf.dtype), leaf, 1, precision="highest"),
                    messages,
                )

            def workers(function, *more):
                return jax.vmap(lambda own, *more: function(actor(own), *more))(columns, *more)

            after = communicate(workers, combine, jnp.ones(STATES, bool))
            groups = [(flowed, [pick(after, k) for k in range(STATES)])]
        return [(total(algorithm, states), total(algorithm, then)) for states, then in groups]

    elapsed = jnp.linspace(0.6, 1.7, STATES, dtype=bench.dtype)
    columns = (samples["state"], elapsed, samples["worker"], samples["key"])
    what = {"mix": "a mixing matrix", "average": "a mean"}.get(bench.pattern, "an exchange")
    for before, after in jax.jit(sums)(bench.as_arrays, columns):
        gap = _gap(after, before, max(_largest(samples["state"]), _largest(before)))
        _check_tolerance(gap, bench, f"{what} changes the sum of the values that `conserved` returns")


def _stochastic() -> np.ndarray:
    """Return a doubly stochastic mixing matrix for testing, which is deliberately neither symmetric nor uniform."""
    return 0.5 * np.eye(STATES) + 0.3 * np.roll(np.eye(STATES), 1, 0) + 0.2 * np.roll(np.eye(STATES), -1, 0)


def _check_pure(bench: _Bench, functions: dict[str, Callable], samples: dict) -> dict[str, list[Any]]:
    """Check that each method of the algorithm gives identical results when it is called twice with the same test arguments.

    Returns:
        A dict from each method's name to the list of its results, one for each set of test arguments.
    """
    values = {}
    for name in functions:
        first = [_call(name, functions, bench, samples, k)[0] for k in range(STATES)]
        second = [_call(name, functions, bench, samples, k)[0] for k in range(STATES)]
        for one, two in zip(first, second, strict=True):
            if differences := _differences(name, two, one):
                raise _Failed(
                    f"A second call with the same arguments returns different shapes. {differences[0]}"
                )
            if (gap := _gap(two, one)) > 0:
                raise _Failed(
                    f"{name} returns different values for the same arguments (relative difference {gap:.1e}). "
                    "Check it for hidden state, and for randomness that does not come from its key."
                )
        values[name] = first
    return values


def _check_vmap(
    bench: _Bench, batched: dict[str, Callable], samples: dict, values: dict[str, list[Any]]
) -> None:
    for name in values:
        together = batched[name](bench.as_arrays, *(samples[need] for need in NEEDS[name]))
        alone = jax.tree.map(lambda *leaves: jnp.stack(leaves), *values[name])
        _check_tolerance(
            _gap(together, alone),
            bench,
            f"the result of {name} under jit and vmap differs from that of plain calls",
        )


# -- comparing ---------------------------------------------------------------------------------------------------------


def _check_tolerance(gap: float, bench: _Bench, what: str) -> None:
    if not gap <= bench.tolerance:
        raise _Failed(f"{what} (relative difference {gap:.1e}, tolerance {bench.tolerance:.0e}).")


def _differences(name: str, got: Any, expected: Any) -> list[str]:
    """Return a description of each difference in structure, shape or dtype between two pytrees of arrays."""
    if jax.tree.structure(got) != jax.tree.structure(expected):
        return [
            f"{name}: structure is {jax.tree.structure(got)}, but should be {jax.tree.structure(expected)}"
        ]
    pairs = zip(jax.tree_util.tree_flatten_with_path(got)[0], jax.tree.leaves(expected), strict=True)
    return [
        f"{name}: {jax.tree_util.keystr(path) or 'the result'} is {a.dtype}{list(a.shape)}, "
        f"but should be {b.dtype}{list(b.shape)}"
        for (path, a), b in pairs
        if a.shape != b.shape or a.dtype != b.dtype
    ]


def _plain(leaf: Any) -> np.ndarray:
    return np.asarray(unwrap_keys(leaf))


def _float_values(tree: Any) -> np.ndarray:
    """Return all floating-point entries of a pytree as one flat float64 array."""
    leaves = [_plain(leaf) for leaf in jax.tree.leaves(tree)]
    floats = [leaf.ravel() for leaf in leaves if jnp.issubdtype(leaf.dtype, jnp.floating)]
    return np.concatenate([leaf.astype(np.float64) for leaf in floats]) if floats else np.zeros(0)


def _largest(tree: Any) -> float:
    return float(np.abs(_float_values(tree)).max(initial=0.0))


def _gap(got: Any, expected: Any, scale: float | None = None) -> float:
    """Return the largest absolute difference between the entries of two pytrees, divided by ``scale``.

    By default, ``scale`` is the largest magnitude in either pytree. The result is infinite if the pytrees differ in an integer
    entry, or in an entry that is NaN or infinite.
    """
    a, b = _float_values(got), _float_values(expected)
    rest = [
        [leaf for leaf in map(_plain, jax.tree.leaves(tree)) if not jnp.issubdtype(leaf.dtype, jnp.floating)]
        for tree in (got, expected)
    ]
    if a.shape != b.shape or not all(np.array_equal(x, y) for x, y in zip(*rest, strict=True)):
        return float("inf")
    difference = np.abs(a - b)[~((a == b) | (np.isnan(a) & np.isnan(b)))]
    if not difference.size:
        return 0.0
    scale = max(_largest(got), _largest(expected)) if scale is None else scale
    worst = float(difference.max())
    return worst / scale if np.isfinite(worst) and scale > 0 else float("inf")
