"""A PyTorch layer that computes the same on all devices."""

import torch


class HostDropout(torch.nn.Module):
    """Dropout that draws its mask on the CPU, because CUDA's generator gives other numbers."""

    def __init__(self, rate: float) -> None:
        super().__init__()
        self.rate = rate

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        if not self.training:
            return hidden
        is_kept = torch.rand(hidden.shape, device="cpu") >= self.rate
        return hidden * is_kept.to(hidden.device) / (1 - self.rate)
