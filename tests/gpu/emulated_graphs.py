"""CUDA graphs on a CPU, as lists of operators that are repeated on the same tensors."""

import contextlib
from unittest import mock

import jax
import torch

from decentral._internal import compat
from decentral.model.torch_models import cuda_graphs, devices


class Graph(compat.dispatch_mode_class()):
    def __init__(self):
        super().__init__()
        self.calls = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func.overloadpacket is torch.ops.aten._local_scalar_dense:
            raise RuntimeError("A recording cannot read a value.")
        result = func(*args, **(kwargs or {}))
        if not func.is_view:
            self.calls.append((func, *_aliases((args, kwargs or {}, result))))
        return result

    def replay(self):
        for func, args, kwargs, result in self.calls:
            new = func(*args, **kwargs)
            for target, source in zip(*map(jax.tree.leaves, (result, new)), strict=True):
                if torch.is_tensor(target):
                    target.copy_(source)


def _aliases(tree):
    """Keep the present memory of each tensor, as a kernel keeps its address."""
    return jax.tree.map(lambda leaf: leaf.data if torch.is_tensor(leaf) else leaf, tree)


def emulate_graphs(monkeypatch):
    cuda = mock.MagicMock(CUDAGraph=Graph, graph=lambda graph, **options: graph)
    cuda.stream = lambda stream: contextlib.nullcontext()
    # The emulated device draws from a generator of its own, as a GPU does.
    generator = torch.Generator()
    cuda.default_generators = {None: generator}
    seeded = cuda_graphs.seeded

    def seeded_on_device(seed, device):
        generator.manual_seed(seed)
        return seeded(seed, device)

    def dropout(values, rate, training):
        if not training:
            return values
        return values * torch.empty_like(values).bernoulli_(1 - rate, generator=generator)

    monkeypatch.setattr(cuda_graphs, "torch", mock.Mock(cuda=cuda, Tensor=torch.Tensor))
    monkeypatch.setattr(cuda_graphs, "may_record", lambda device: True)
    monkeypatch.setattr(cuda_graphs, "seeded", seeded_on_device)
    monkeypatch.setattr("decentral.model.torch_models.adapter.seeded", seeded_on_device)
    monkeypatch.setattr(devices, "unreserved_bytes", lambda device: 2**30)
    monkeypatch.setattr(torch.nn.functional, "dropout", dropout)
    monkeypatch.setattr(torch.Tensor, "is_cuda", True, raising=False)
