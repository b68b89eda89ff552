"""The replay of a PyTorch gradient as a CUDA graph, which launches all its kernels at once.

A small network's gradient takes a GPU less time than Python needs to launch its kernels one by one.
A replay runs no Python code, however. A computation is therefore recorded only if it changes no
Python object, and a *rehearsal* shows that it depends only on its tensors and the GPU's generator.
"""

from __future__ import annotations

import contextlib
import gc
import warnings
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import torch

from decentral._internal import compat
from decentral._internal.debugging import is_jit_disabled
from decentral._internal.global_generators import global_states
from decentral.model.torch_models.arrays import seeded
from decentral.model.torch_models.profile import address
from decentral.simulation.contents import content_hash

EAGER_GRADIENTS = 3
"""The gradients of one shape before it is recorded, in which the module can fill its caches."""
MEMORY_SHARE = 1 / 16
"""The share of a GPU's free memory that a graph may keep for itself.

A gradient that needs more has long kernels, and gains nothing from a faster launch.
"""
REPLAY_TOLERANCE = 1e-2
"""The relative difference from the rehearsal that atomic additions in bfloat16 can explain."""

Computation = Callable[[Sequence[torch.Tensor]], list[torch.Tensor]]


def may_record(device: jax.Device) -> bool:
    """Return whether a device has CUDA graphs, and the user is not debugging the Python code."""
    return device.platform == "gpu" and not is_jit_disabled()


class Recording(NamedTuple):
    """A CUDA graph, and the tensors at whose addresses it reads and writes.

    ``constants`` keeps the memory of all that it reads besides the inputs from being freed.
    """

    graph: torch.cuda.CUDAGraph
    inputs: list[torch.Tensor]
    outputs: list[torch.Tensor]
    constants: list[torch.Tensor]

    def replay(self, inputs: Sequence[torch.Tensor], seed: int) -> list[torch.Tensor]:
        """Launch the computation on the current stream, and return copies of its outputs."""
        for target, source in zip(self.inputs, inputs, strict=True):
            target.copy_(source, non_blocking=True)
        generator = torch.cuda.default_generators[self.outputs[0].device.index]
        state = generator.get_state()
        try:
            generator.manual_seed(seed)
            self.graph.replay()
        finally:
            generator.set_state(state)
        return [output.clone() for output in self.outputs]


class Recorder:
    """The owner of a model's recording, which is made once, for the first shapes that recur."""

    def __init__(self) -> None:
        self._uses: Counter[Hashable] = Counter()
        self._shapes: Hashable = None
        self._recording: Recording | None = None
        self._code_hash = ""
        self.may_be_outdated = False

    def __reduce__(self) -> tuple:
        return Recorder, ()

    def find(self, shapes: Hashable, code: Callable[[], Any]) -> Recording | None:
        """Return the recording for these shapes, unless the user's ``code()`` has changed since."""
        if self._recording and self.may_be_outdated and content_hash(code()) != self._code_hash:
            self._uses.clear()
            self._shapes = self._recording = None
        self.may_be_outdated = False
        return self._recording if shapes == self._shapes else None

    def is_due(self, shapes: Hashable, code: Callable[[], Any]) -> bool:
        """Count a gradient, and return whether it is time to try a recording.

        It never is if the previous gradient has changed what ``code()`` returns, such as a counter
        or a generator of the user. A rehearsal would then alter the run.
        """
        if self._shapes is not None:
            return False
        self._uses[shapes] += 1
        if self._uses[shapes] == EAGER_GRADIENTS:
            self._code_hash = content_hash(code())
        if self._uses[shapes] <= EAGER_GRADIENTS:
            return False
        self._shapes = shapes
        return content_hash(code()) == self._code_hash

    def record(self, compute: Computation, inputs: list[torch.Tensor]) -> None:
        """Record a computation on ``inputs``, which the graph keeps, if a replay can replace it."""
        # PyTorch refuses what it cannot record with errors of many types. A fault of the user's
        # code shows again when the gradient is computed without a graph.
        with contextlib.suppress(Exception), warnings.catch_warnings(action="ignore"):
            self._recording = _checked_recording(compute, inputs)


class _NotRecordableError(Exception):
    """A replay would not compute what the Python code does."""


class _Operands(compat.dispatch_mode_class()):
    """A context that rejects arrays on the host, and collects the tensors from before it."""

    def __init__(self) -> None:
        super().__init__()
        self.earlier: list[torch.Tensor] = []
        self._addresses: set[int] = set()

    def __torch_dispatch__(
        self, func: Any, types: Sequence[type], args: tuple = (), kwargs: dict | None = None
    ) -> Any:
        for operand in _tensors_in((args, kwargs)):
            # A scalar becomes an argument of a kernel, but a copy would read the host's memory.
            is_copied = operand.ndim or "copy" in func.overloadpacket.__name__
            if not operand.is_cuda and operand.numel() and is_copied:
                raise _NotRecordableError
            if address(operand) not in self._addresses:
                self.earlier.append(operand.detach())
        result = func(*args, **(kwargs or {}))
        self._addresses.update(map(address, _tensors_in(result)))
        return result


def _checked_recording(compute: Computation, inputs: list[torch.Tensor]) -> Recording:
    """Rehearse a computation, record it, and require that a replay gives the same outputs."""
    device = inputs[0].device
    stream = torch.cuda.Stream(device)
    graph = torch.cuda.CUDAGraph()

    def run() -> list[torch.Tensor]:
        # The user's code may reshape its batch in place, or let it require a gradient.
        return compute([tensor.detach() for tensor in inputs])

    torch.cuda.synchronize(device)
    with seeded(0, device):
        states = content_hash(global_states())
        try:
            with torch.cuda.stream(stream), _without_waiting(), _Operands() as operands:
                expected = run()
        finally:
            stream.synchronize()
        if content_hash(global_states()) != states:
            raise _NotRecordableError
        with _capturing(graph, stream, device), _without_waiting():
            outputs = run()
    recording = Recording(graph, inputs, outputs, operands.earlier)
    # The graph lacks any kernel that an extension has launched on another stream.
    for actual, wanted in zip(recording.replay(inputs, seed=0), expected, strict=True):
        difference = (actual.double() - wanted.double()).norm()
        if not difference <= REPLAY_TOLERANCE * wanted.double().norm():
            raise _NotRecordableError
    return recording


@contextlib.contextmanager
def _capturing(
    graph: torch.cuda.CUDAGraph, stream: torch.cuda.Stream, device: torch.device
) -> Iterator[None]:
    """Record a block's kernels in a graph, and leave PyTorch usable if CUDA refuses that."""
    pool = torch.cuda.graph_pool_handle()
    # JAX's threads go on using CUDA meanwhile.
    options: dict[str, Any] = {"stream": stream, "capture_error_mode": "thread_local"}
    # After a failure, torch.cuda.graph does not return to the previous stream.
    with _without_collections(), torch.cuda.stream(stream):
        try:
            with torch.cuda.graph(graph, pool=pool, **options):
                yield
        except Exception:
            # PyTorch 2.11 believes that the capture goes on. Its allocator then frees no memory,
            # and its generator refuses to draw until another capture has ended.
            compat.end_allocation_to_pool(device.index, pool)
            with torch.cuda.graph(torch.cuda.CUDAGraph(), **options):
                torch.zeros(1, device=device)
            raise


@contextlib.contextmanager
def _without_collections() -> Iterator[None]:
    """Pause the garbage collector, because destroying an old graph would spoil a capture."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@contextlib.contextmanager
def _without_waiting() -> Iterator[None]:
    """Raise an error if Python asks for a value on the GPU, on which it could then branch."""
    mode = torch.cuda.get_sync_debug_mode()
    torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode(mode)


def _tensors_in(tree: Any) -> list[torch.Tensor]:
    return [leaf for leaf in jax.tree.leaves(tree) if isinstance(leaf, torch.Tensor)]
