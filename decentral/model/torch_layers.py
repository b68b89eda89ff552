"""PyTorch layers for models in stages: a reversible block, and the stages of a Hugging Face decoder."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from decentral._internal import compat
from decentral.model.layer_lists import coupled


class Reversible(nn.Module):
    """The PyTorch form of :func:`decentral.problem.Reversible`."""

    def __init__(self, block: nn.Module, axis: int | None = None) -> None:
        super().__init__()
        self.block = block
        has_channels = any(isinstance(layer, nn.Conv1d | nn.Conv2d | nn.Conv3d) for layer in block.modules())
        default_axis = 1 if has_channels else -1
        self.axis = default_axis if axis is None else axis

    def forward(self, x: Any) -> Any:
        """Map the halves ``(a, b)`` of the input to ``(b + block(a), a)``."""
        return coupled(self._branch, x, self.axis, torch.cat)

    def inverse(self, y: Any) -> Any:
        """Reconstruct the input from the output."""
        return coupled(self._branch, y, self.axis, torch.cat, inverse=True)

    def _branch(self, half: torch.Tensor) -> torch.Tensor:
        # The block may begin with an in-place operation, and this half is also a part of the output.
        return self.block(half.clone())


def decoder_stages(model: Any) -> list[Any] | None:
    """Return the stages of a Hugging Face language model that is built like GPT-2 or Llama, or None for another model."""
    decoder: Any = getattr(model, "base_model", None)
    is_gpt2 = all(hasattr(decoder, name) for name in ("wte", "wpe", "drop", "h", "ln_f"))
    is_llama = all(hasattr(decoder, name) for name in ("embed_tokens", "rotary_emb", "layers", "norm"))
    if not hasattr(model, "lm_head") or not (is_gpt2 or is_llama):
        return None

    # Each stage passes on the hidden states and a mask that is False for padding, or None without a mask.
    def embed(input_ids, attention_mask=None):
        if is_gpt2:
            hidden = decoder.drop(decoder.wte(input_ids) + decoder.wpe(_positions(input_ids)))
        else:
            hidden = decoder.embed_tokens(input_ids)
        return hidden, None if attention_mask is None else attention_mask.bool()

    def head(hidden, _is_token):
        return model.lm_head(decoder.ln_f(hidden) if is_gpt2 else decoder.norm(hidden))

    rotary = None if is_gpt2 else decoder.rotary_emb
    has_fused_attention = compat.attention_implementation(model) == "sdpa"
    blocks = decoder.h if is_gpt2 else decoder.layers
    return [embed, *(_DecoderBlock(block, rotary, has_fused_attention) for block in blocks), head]


class _DecoderBlock(nn.Module):
    """A block that builds its own causal mask and rotary positions, so that only the padding mask is sent along."""

    def __init__(self, block: nn.Module, rotary: nn.Module | None, is_fused: bool) -> None:
        super().__init__()
        self.block = block
        self.rotary = rotary
        self.is_fused = is_fused

    def forward(self, hidden: torch.Tensor, is_token: torch.Tensor | None) -> tuple:
        keywords = {"attention_mask": self._mask(hidden, is_token)}
        if self.rotary is not None:
            keywords["position_embeddings"] = self.rotary(hidden, _positions(hidden))
        output = self.block(hidden, **keywords)
        return output[0] if isinstance(output, tuple) else output, is_token

    def _mask(self, hidden: torch.Tensor, is_token: torch.Tensor | None) -> torch.Tensor | None:
        if self.is_fused and is_token is None:
            return None  # Fused attention is causal without a mask.
        length = hidden.shape[1]
        is_visible = hidden.new_ones((1, 1, length, length), dtype=torch.bool).tril()
        if is_token is not None:
            is_visible = is_visible & is_token[:, None, None, :]
        return is_visible if self.is_fused else (~is_visible).to(hidden.dtype) * torch.finfo(hidden.dtype).min


def _positions(sequences: torch.Tensor) -> torch.Tensor:
    return torch.arange(sequences.shape[1], device=sequences.device)[None]
