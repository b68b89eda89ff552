"""The storage of the sequential executor, which shares arrays by copy-on-write and moves them between host and devices."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import jax
import numpy as np

from decentral.arrays import is_key

Place = tuple[str, int]
"""The address of a state or message in the store: the name of its state array (bank) and its index in that array."""
HOST = -1
"""The location of an array that is in host memory instead of on a device."""
SMALLEST_OFFLOADED_BYTES = 64
"""The size below which arrays, such as counters and random keys, are never moved from their device to the host."""


class Buffer:
    """A reference-counted array of the sequential executor.

    The states and messages of several workers can share one buffer, which avoids copies.

    Attributes:
        value: A JAX array, or a NumPy array on the host. It is None in a dry run, which tracks only sizes, and after the last
            holder has released it.
        location: The number of its device, or ``HOST``.
        nbytes: The size in bytes, or 0 for an array whose memory is not tracked, such as a scalar argument of a function.
        holders: The number of references to it. Its memory may be overwritten only by its sole holder.
        is_borrowed: Whether code outside the store may hold the array too, so that it must never be overwritten.
        copies: For an array that never changes during the run, its copies by device index. It is None for other arrays.
    """

    __slots__ = ("copies", "holders", "is_borrowed", "location", "nbytes", "value")

    def __init__(
        self, value: Any, location: int = HOST, nbytes: int = 0, *, is_constant: bool = False
    ) -> None:
        self.value, self.location, self.nbytes, self.holders = value, location, nbytes, 1
        self.is_borrowed = False
        self.copies: dict[int, Any] | None = {} if is_constant else None

    @property
    def is_shared(self) -> bool:
        """Whether other code may also refer to this array, so that it must be copied before it is overwritten."""
        return self.holders > 1 or self.is_borrowed


Element = list[Buffer]
"""The buffers that hold the leaves of one state, gradient or message."""


class Store:
    """The sequential executor's storage for all states, gradients and messages.

    It also tracks how much memory they use on each device.

    An *element* is one worker's or server's state, or one gradient or message in transit.

    Args:
        devices: The JAX devices.
        capacity_bytes: The memory that the elements may take on each device. Beyond it, elements move to the host.
        is_dry: Whether to track only the sizes, without any values. This predicts the memory of a run.

    Attributes:
        elements: The arrays of every element, by the name of its type and its index.
        next_use: A function that returns when an element is needed next. If a device is full, the element whose next use is
            furthest in the future moves to the host first.
        on_peak: A function that is called with every new value of ``peak_bytes``.
        resident_bytes: The bytes on each device, followed by those on the host.
        peak_bytes: The largest total of ``resident_bytes`` so far.
        peak_device_bytes: The largest amount on any one device so far.
        fetched_bytes: The bytes that have been moved from the host to a device.
    """

    def __init__(
        self, devices: Sequence[Any], capacity_bytes: float = math.inf, *, is_dry: bool = False
    ) -> None:
        self.devices, self.capacity_bytes, self.is_dry = list(devices), capacity_bytes, is_dry
        self.elements: dict[Place, Element] = {}
        self.next_use: Callable[[Place], float] = lambda place: 0
        self.on_peak: Callable[[int], None] = lambda total: None
        self.resident_bytes = [0] * (len(devices) + 1)
        self.peak_bytes = self.peak_device_bytes = self.fetched_bytes = 0

    def new(self, values: Iterable[Any], sizes: Iterable[int], location: int) -> Element:
        """Wrap arrays in new reference-counted buffers, and add their sizes to the memory in use at ``location``.

        ``location`` is the index of a device, or ``HOST``. The caller owns the only reference to each buffer.
        """
        buffers = [Buffer(value, location, size) for value, size in zip(values, sizes, strict=True)]
        self._add(location, sum(buffer.nbytes for buffer in buffers))
        return buffers

    def adopt(self, tree: Any) -> Element:
        """Wrap the arrays of a pytree in buffers (reference-counted arrays) that the executor never overwrites.

        The buffers are marked as borrowed, because the caller may still use the arrays.

        NumPy arrays stay in host memory until they are needed.
        """
        buffers = []
        for leaf in jax.tree.leaves(tree):
            on_host = self.is_dry or isinstance(leaf, np.ndarray | np.generic)
            value = None if self.is_dry else leaf if on_host else jax.device_put(leaf, self.devices[0])
            buffers += self.new([value], [size_in_bytes(leaf)], HOST if on_host else 0)
            buffers[-1].is_borrowed = True
        return buffers

    def _add(self, location: int, size: int) -> None:
        self.resident_bytes[location] += size
        if (total := sum(self.resident_bytes)) > self.peak_bytes:
            self.peak_bytes = total
            self.on_peak(total)
        if location != HOST:
            self.peak_device_bytes = max(self.peak_device_bytes, self.resident_bytes[location])

    def hold(self, buffers: Iterable[Buffer]) -> Element:
        """Increment the reference count of each buffer, and return the buffers in a new list."""
        held = list(buffers)
        for buffer in held:
            buffer.holders += 1
        return held

    def release(self, buffers: Iterable[Buffer]) -> None:
        """Decrement the reference count of each buffer, and free the buffers whose count reaches 0."""
        for buffer in buffers:
            buffer.holders -= 1
            if not buffer.holders:
                self.resident_bytes[buffer.location] -= buffer.nbytes
                buffer.value = None

    def put(self, place: Place, element: Element) -> None:
        """Save a worker's state, a gradient or a message in the store, replacing any previous value.

        Args:
            place: The kind and the index of the value, such as ``("worker", 3)``.
            element: The arrays of the value, as reference-counted buffers. The store takes them over, so the caller must not
                release them.
        """
        self.release(self.elements.pop(place, ()))
        self.elements[place] = element

    def exclusive(self, buffers: Element, device: int) -> Element:
        """Return arrays on ``device`` that have the same values as ``buffers`` and that the caller may overwrite.

        A buffer is an array with a reference count. One that only the caller uses is returned itself, after moving it to the
        device if necessary. One that other code may still use is copied, and the caller's reference to the original is released.
        """
        shared = [k for k, buffer in enumerate(buffers) if buffer.is_shared]
        if shared:
            originals, buffers = [buffers[k] for k in shared], list(buffers)
            values = [buffer.value for buffer in originals]
            if not self.is_dry:
                values = jax.device_put(values, self.devices[device], may_alias=False)
            copies = self.new(values, [buffer.nbytes for buffer in originals], device)
            self.release(originals)
            for k, copy in zip(shared, copies, strict=True):
                buffers[k] = copy
        for buffer in buffers:
            if buffer.location != device:
                self._move(buffer, device)
        return buffers

    def values(self, buffers: Iterable[Buffer], device: int) -> list[Any]:
        """Return the arrays in the given buffers, making them available on ``device``.

        Arrays in host memory are moved to the device, and arrays on other devices are copied to it.
        """
        return [
            buffer.value if buffer.location == device else self._fetched(buffer, device) for buffer in buffers
        ]

    def _fetched(self, buffer: Buffer, device: int) -> Any:
        if buffer.copies is not None:
            if device not in buffer.copies and not self.is_dry:
                buffer.copies[device] = jax.device_put(buffer.value, self.devices[device])
            return buffer.copies.get(device)
        if buffer.location != HOST:
            return None if self.is_dry else jax.device_put(buffer.value, self.devices[device])
        if buffer.nbytes:
            self._move(buffer, device)
        return buffer.value

    def _move(self, buffer: Buffer, location: int) -> None:
        if not self.is_dry:
            on_host = location == HOST
            buffer.value = (
                np.asarray(buffer.value) if on_host else jax.device_put(buffer.value, self.devices[location])
            )
        self.fetched_bytes += buffer.nbytes if buffer.location == HOST else 0
        self.resident_bytes[buffer.location] -= buffer.nbytes
        buffer.location = location
        self._add(location, buffer.nbytes)

    def reserve(self, device: int, size: int, needed: Collection[Buffer], after: float = -math.inf) -> bool:
        """Free memory on a device by moving arrays to the host, and return whether enough memory is now available.

        Args:
            device: The index of the device.
            size: The bytes that are about to be allocated on the device.
            needed: The arrays (buffers) that are about to be used. They must fit on the device too, and are not moved to the
                host.
            after: The index of an event. States and messages that are needed at or before this event stay on the device.
        """
        if self.capacity_bytes == math.inf:
            return True
        kept = set(needed)
        limit = (
            self.capacity_bytes - size - sum(buffer.nbytes for buffer in kept if buffer.location != device)
        )
        if self.resident_bytes[device] <= limit:
            return True
        uses = sorted(((self.next_use(place), place) for place in self.elements), reverse=True)
        # An array that several elements hold is probably needed sooner than any one of them.
        for most_holders in (1, math.inf):
            for buffer in (buffer for use, place in uses if use > after for buffer in self.elements[place]):
                if buffer.location != device or not 0 < buffer.holders <= most_holders or buffer in kept:
                    continue
                if buffer.nbytes >= SMALLEST_OFFLOADED_BYTES and not is_key(buffer.value):
                    self._move(buffer, HOST)
                    if self.resident_bytes[device] <= limit:
                        return True
        return False


def size_in_bytes(leaf: Any) -> int:
    """Return the size in bytes of an array, or of the array that a ``jax.ShapeDtypeStruct`` describes."""
    return math.prod(leaf.shape) * leaf.dtype.itemsize
