"""PyTorch versions of decentral's built-in networks."""

from __future__ import annotations

import torch
from torch import nn

from on_gpu.workloads import CLASSES, Workload


def network(workload: Workload) -> nn.Module:
    torch.manual_seed(0)
    builders = {"mlp": _mlp, "cnn": _cnn, "resnet": _resnet, "transformer": _Transformer}
    return builders[workload.network](workload)


def images(workload: Workload) -> tuple[torch.Tensor, torch.Tensor]:
    """Return floats ``(samples, colors, side, side)`` and their labels."""
    pixels, labels = map(torch.from_numpy, workload.images())
    return pixels.permute(0, 3, 1, 2).contiguous() / 255, labels


def _mlp(workload: Workload) -> nn.Module:
    (hidden,) = workload.widths
    layers = nn.Linear(workload.side**2, hidden), nn.ReLU(), nn.Linear(hidden, CLASSES)
    return nn.Sequential(nn.Flatten(), *layers)


def _cnn(workload: Workload) -> nn.Module:
    layers = []
    inputs, side = workload.colors, workload.side
    for width in workload.widths:
        convolution, normalization = _convolution(inputs, width)
        layers += [convolution, nn.MaxPool2d(2), normalization, nn.ReLU()]
        inputs, side = width, side // 2
    head = nn.Linear(inputs * side**2, CLASSES)
    return nn.Sequential(*layers, nn.Flatten(), nn.Dropout(0.1), head)


def _convolution(inputs: int, outputs: int, side: int = 3, stride: int = 1) -> list[nn.Module]:
    convolution = nn.Conv2d(inputs, outputs, side, stride, side // 2, bias=False)
    return [convolution, nn.BatchNorm2d(outputs)]


class _BasicBlock(nn.Module):
    def __init__(self, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        first = _convolution(inputs, outputs, stride=stride)
        self.branch = nn.Sequential(*first, nn.ReLU(), *_convolution(outputs, outputs))
        shortcut = _convolution(inputs, outputs, 1, stride) if stride > 1 else []
        self.shortcut = nn.Sequential(*shortcut)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return (self.branch(x) + self.shortcut(x)).relu()


def _resnet(workload: Workload) -> nn.Module:
    inputs = workload.widths[0]
    layers = [*_convolution(workload.colors, inputs), nn.ReLU()]
    for group, width in enumerate(workload.widths):
        for index in range(workload.depth):
            layers.append(_BasicBlock(inputs, width, stride=2 if group and not index else 1))
            inputs = width
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(inputs, CLASSES))


class _TransformerBlock(nn.Module):
    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.mix = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.out = nn.Linear(width, width)
        self.feed_forward = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        by_head = self.mix(x).unflatten(-1, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        attended = nn.functional.scaled_dot_product_attention(*by_head, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.feed_forward(x)


class _Transformer(nn.Module):
    def __init__(self, workload: Workload) -> None:
        super().__init__()
        (width,) = workload.widths
        self.tokens = nn.Parameter(0.02 * torch.randn(workload.vocabulary_size, width))
        self.positions = nn.Parameter(0.02 * torch.randn(workload.side, width))
        blocks = [_TransformerBlock(width, workload.heads) for _ in range(workload.depth)]
        self.body = nn.Sequential(*blocks, nn.LayerNorm(width))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        embedded = nn.functional.embedding(tokens, self.tokens) + self.positions
        return nn.functional.linear(self.body(embedded), self.tokens)
