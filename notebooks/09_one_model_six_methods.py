# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
#   kernelspec:
#     display_name: Python 3
#     language: python
#     name: python3
# ---

# %% [markdown]
# # One model, six methods
#
# This notebook trains one PyTorch transformer on real text under all-reduce, A2CiD2, ACCO, PETRA,
# µLO and optical direct feedback alignment (DFA). All methods run on the same simulated cluster,
# which also gives their tokens/s, MFU and memory.
#
# It needs `pip install 'decentral[torch]'`, and takes a few minutes on a CPU.

# %%
import os
from pydoc_data.topics import topics

import numpy as np
import torch
from torch import nn

import decentral
from decentral.problem import Tokens

# %% [markdown]
# ## The model
#
# This is ordinary PyTorch. The entries of a `Sequential` are the stages that PETRA and DFA need.
# The heads have a fixed size, so the scale of the attention does not depend on the width.

# %%
BYTES = 256
LENGTH = 32
HEAD_SIZE = 16


class Embedding(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.tokens = nn.Embedding(BYTES, width)
        self.positions = nn.Embedding(LENGTH, width)

    def forward(self, tokens):
        return self.tokens(tokens) + self.positions(torch.arange(LENGTH, device=tokens.device))


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.qkv = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.projection = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x):
        queries, keys, values = self.qkv(x).unflatten(-1, (3, -1, HEAD_SIZE)).permute(2, 0, 3, 1, 4)
        heads = nn.functional.scaled_dot_product_attention(queries, keys, values, is_causal=True)
        x = x + self.projection(heads.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


def transformer(width):
    torch.manual_seed(0)
    head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, BYTES))
    return nn.Sequential(Embedding(width), Block(width), Block(width), head)


# %% [markdown]
# ## The problem
#
# The text is the Python language reference, without its repeated paragraphs. `mup_base` is a
# narrower copy of the model, from which decentral infers the µP role of each parameter. µLO
# needs these roles.

# %%
paragraphs = dict.fromkeys("\n\n".join(topics.values()).split("\n\n"))
text = np.frombuffer("\n\n".join(paragraphs).encode(), np.uint8)
training = Tokens(text[:-4096], LENGTH)
validation = Tokens(text[-4096:], LENGTH)
problem = decentral.Problem.from_torch(
    transformer(64), training, validation=validation, n=4, batch_size=8, mup_base=transformer(32)
)

# %% [markdown]
# ## Six methods on one cluster
#
# The cluster has four H100 GPUs that share an optical processing unit (OPU). Under PETRA, each GPU
# holds one stage. Under the other methods, each holds the whole model. All methods process the same
# number of tokens. The learning rate is not tuned, so this is an illustration and not a benchmark.

# %%
adam = {"kind": "adam", "learning_rate": 3e-3}
methods = {
    "all-reduce": decentral.SGD(adam),
    "A2CiD2": decentral.A2CiD2(adam),
    "ACCO": decentral.ACCO(adam),
    "PETRA": decentral.PETRA(adam, accumulate=4),
    "µLO": "mulo",
    "optical DFA": {"kind": "optical_dfa", "optimizer": adam},
}
stop = decentral.StopAtTokens(8_000 if "DECENTRAL_SMOKE" in os.environ else 200_000)
comparison = decentral.compare(
    problem, "ring", methods, cluster="opu_rack", stop=stop, record={"count": 10}
)
figure = comparison.plot("validation_loss", against="seconds", log=False)
figure.axes[0].set_xscale("log", nonpositive="mask")
figure.axes[0].autoscale()
figure

# %%
print(comparison.table(["validation_loss", "time_s", "tokens_per_s", "mfu", "memory_bytes"]))

# %% [markdown]
# This model is far too small for an H100: launching its kernels takes most of a step, so the MFU is
# below 0.1%, and nearly all the memory is the runtime's own. Optical DFA is over 100 times slower
# than the others, because the OPU projects one token's error at a time. With these settings it also
# learns little more than the frequencies of the bytes. [Optical computing](../docs/optical.md)
# compares OPUs with GPUs, and [the cost notebook](04_price_it_on_a_cluster.ipynb)
# prices large models.
