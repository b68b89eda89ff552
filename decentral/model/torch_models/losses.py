"""The weight, accuracy and perplexity of a PyTorch loss, read from its cross-entropy.

The arguments of that call hold the labels as the model really uses them, for example after a
Hugging Face model has shifted them, together with the ignored label and the class weights.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from decentral._internal import compat
from decentral._internal.pytrees import PyTree
from decentral.errors import Conflict, InvalidInput
from decentral.model.losses import (
    LOG_PERPLEXITY,
    RETURN_A_MEAN,
    WeightedMean,
    sample_count,
    weighted,
    weighted_metrics,
)

_DEFAULTS = {
    loss: {name: argument.default for name, argument in inspect.signature(loss).parameters.items()}
    for loss in (functional.cross_entropy, functional.nll_loss)
}
"""The observed losses, each with the default values of its arguments in their order."""


class _CrossEntropies(TorchFunctionMode):
    """A context that adds up the statistics of all reduced cross-entropies with integer labels.

    Attributes:
        denominator: The total weight by which the calls with a mean have divided, or None if
            there were none. Like ``labeled``, it may be a tensor, whose value a GPU has yet to
            compute.
        sizes: The number of labels of each call, including ignored ones.
        labeled: The number of labels that are not ignored.
        correct: The number of correct predictions, if ``with_scores`` is set.
        nats: The summed cross-entropy without class weights, if ``with_scores`` is set.
    """

    def __init__(self, *, with_scores: bool, is_mapped: bool = False) -> None:
        super().__init__()
        self._is_mapped = is_mapped
        self._with_scores = with_scores
        self.denominator: torch.Tensor | float | None = None
        self.sizes: list[int] = []
        self.labeled: torch.Tensor | int = 0
        self.correct = 0
        self.nats = 0.0

    def __torch_function__(
        self, func: Any, types: Sequence[type], args: tuple = (), kwargs: dict | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        if func in _DEFAULTS:
            defaults = _DEFAULTS[func]
            self._add(defaults | dict(zip(defaults, args, strict=False)) | (kwargs or {}))
        return result

    def _add(self, call: Mapping[str, Any]) -> None:
        """Add the statistics of one cross-entropy, given its arguments by name."""
        labels = call["target"]
        # The caller may mask or reweight unreduced losses in any way.
        if labels.is_floating_point() or call["reduction"] == "none":
            return
        labels = labels.long()
        is_labeled = labels != call["ignore_index"]
        # Reading a number is faster than further operators, but waits for a GPU and fails in vmap.
        may_read = not (labels.is_cuda or self._is_mapped)
        n_labeled = int(is_labeled.sum()) if may_read else is_labeled.sum()
        self.labeled = self.labeled + n_labeled
        self.sizes.append(labels.numel())
        if call["reduction"] == "mean":
            # With class weights, PyTorch divides by the summed weights of the labels instead
            # of their number.
            weight: Any = n_labeled
            if call["weight"] is not None and may_read:
                weight = call["weight"].detach()[labels[is_labeled]].sum()
            elif call["weight"] is not None:
                weight = (call["weight"].detach()[labels * is_labeled] * is_labeled).sum()
            earlier = 0.0 if self.denominator is None else self.denominator
            self.denominator = earlier + (float(weight) if may_read else weight.double())
        if self._with_scores:
            logits = call["input"].to(torch.promote_types(call["input"].dtype, torch.float32))
            class_axis = min(1, logits.ndim - 1)  # A single sample has no batch axis.
            predictions = logits.argmax(class_axis)
            self.correct += int(((predictions == labels) & is_labeled).sum())
            self.nats += float(
                functional.cross_entropy(
                    logits, labels, ignore_index=call["ignore_index"], reduction="sum"
                )
            )

    def scores(self, batch: PyTree) -> dict[str, WeightedMean]:
        """Return the accuracy and the log-perplexity, if there is one prediction per label."""
        integers = [leaf for leaf in jax.tree.leaves(batch) if not leaf.is_floating_point()]
        positions = max((leaf.numel() for leaf in integers), default=0)
        # Several calls are either chunks of one prediction, or separate heads of which the
        # main one is unknown.
        if not self.sizes or (len(self.sizes) > 1 and sum(self.sizes) > positions):
            return {}
        sums = {"accuracy": self.correct, LOG_PERPLEXITY: self.nats}
        labeled = int(self.labeled)
        return {
            name: WeightedMean(total / max(labeled, 1), labeled) for name, total in sums.items()
        }


@contextlib.contextmanager
def skipping(backbone: torch.nn.Module | None) -> Iterator[None]:
    """Stop watching for cross-entropies in a submodule that has none, because that is slow."""
    if backbone is None:
        yield
        return
    pause = contextlib.ExitStack()

    def before(*_: Any) -> None:
        if isinstance(compat.current_function_mode(), _CrossEntropies):
            pause.enter_context(compat.paused_function_mode())

    with (
        pause,  # Ctrl-C skips the hooks.
        backbone.register_forward_pre_hook(before),
        backbone.register_forward_hook(lambda *_: pause.close(), always_call=True),
    ):
        yield


def observed_loss(
    compute: Callable[[], Any], *, is_mapped: bool = False
) -> torch.Tensor | WeightedMean:
    """Call a loss function, and return its result as a ``WeightedMean`` if its weight is known."""
    with _CrossEntropies(with_scores=False, is_mapped=is_mapped) as seen:
        loss = compute()
    value = weighted(loss, None).value
    if not isinstance(value, torch.Tensor) or value.ndim or not value.is_floating_point():
        got = f"{type(value).__name__}{list(getattr(value, 'shape', ''))}"
        raise Conflict(
            "loss",
            f"The loss must be a floating-point scalar tensor, but it is {got}. {RETURN_A_MEAN}",
        )
    return loss if seen.denominator is None else weighted(loss, seen.denominator)


def with_weight(loss: torch.Tensor | WeightedMean, batch: PyTree) -> WeightedMean:
    """Return a loss whose weight is a valid float, by default the number of samples."""
    loss = weighted(loss, sample_count(batch))
    return WeightedMean(loss.value, _checked_weight(loss.weight))


def batch_metrics(
    compute: Callable[[], Any], batch: PyTree, *, with_accuracy: bool
) -> dict[str, WeightedMean]:
    """Call an evaluation function, and return its metrics and their weights as Python floats.

    The cross-entropies that it computes supply missing weights, the perplexity and the accuracy.

    A metric's weight is the denominator of its mean, with which the means of several
    batches are combined.
    """
    with _CrossEntropies(with_scores=True) as cross_entropies:
        returned = compute()
    metrics = dict(returned) if isinstance(returned, Mapping) else {"loss": returned}
    if "loss" not in metrics or not all(
        _is_scalar(weighted(mean, None).value) for mean in metrics.values()
    ):
        allowed = (
            "a return value that is either the mean loss of the batch or a dictionary of batch "
            'means with a "loss" key'
        )
        raise InvalidInput("evaluate", returned, allowed)
    if cross_entropies.denominator is not None and not isinstance(metrics["loss"], WeightedMean):
        # The loss's denominator includes the class weights. Metrics that still lack a weight
        # count by labels.
        metrics["loss"] = WeightedMean(metrics["loss"], cross_entropies.denominator)
        metrics = {name: weighted(mean, cross_entropies.labeled) for name, mean in metrics.items()}
    scores = cross_entropies.scores(batch)
    if scores:
        metrics.setdefault(LOG_PERPLEXITY, scores[LOG_PERPLEXITY])
    if scores and with_accuracy:
        metrics["accuracy"] = scores["accuracy"]
    return {
        name: WeightedMean(float(mean.value), _checked_weight(mean.weight))
        for name, mean in weighted_metrics(metrics, sample_count(batch)).items()
    }


def _is_scalar(value: Any) -> bool:
    return isinstance(value, int | float) or getattr(value, "ndim", 1) == 0


def _checked_weight(weight: Any) -> float:
    if not _is_scalar(weight) or weight < 0:
        raise InvalidInput("WeightedMean.weight", weight, "a nonnegative scalar")
    return float(weight.detach() if isinstance(weight, torch.Tensor) else weight)
