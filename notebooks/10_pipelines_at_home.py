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
# # Train with pipelines on home connections
#
# Sixteen volunteers have one RTX 4090 each, behind a link of 100 Mb/s. They form four *workers*,
# each of which is a pipeline of four stages that holds one copy of a model with a billion
# parameters. DiLoCo or A2CiD2 runs between the workers. How do the throughput and the loss change
# if the activations between the stages are compressed?
#
# The setting `cuts` of an algorithm answers both questions. It decides the arithmetic, the seconds
# and the bytes. The training runs take about ten CPU minutes.

# %%
import os
import warnings

import matplotlib.pyplot as plt

import decentral
from decentral import cost, plotting

smoke = "DECENTRAL_SMOKE" in os.environ  # Tests use a smaller size.
steps = 20 if smoke else 300
plt.rcParams.update(plotting.STYLE)

# %%
homes = decentral.load_cluster(
    {
        "hardware": {"device": "RTX 4090"},
        "links": {"node_size": 1, "nic_bytes_per_s": 100e6 / 8, "inter_latency_s": 0.025},
        "model": {"name": "1b", "tied": False},
        "devices": 16,
        "workers": 4,
        "batch": 32,
    }
)
compressors = {
    "none": None,
    "int8": "int8",
    "int4": "int4",
    "1/2 subspace, int4": {"kind": "subspace", "fraction": 1 / 2, "quantizer": "int4"},
    "1/8 subspace, int4": {"kind": "subspace", "fraction": 1 / 8, "quantizer": "int4"},
}
if smoke:
    compressors = {"int4": "int4"}


def methods_with(compressor):
    """Return both methods, for workers whose stages compress their activations and gradients."""
    cuts = {"stages": 4, "compressor": compressor}
    adam = {"kind": "adam", "learning_rate": 3e-3}
    return {
        "diloco": decentral.DiLoCo(adam, local_steps=10, cuts=cuts),
        "a2cid2": decentral.A2CiD2(adam, cuts=cuts),
    }


# %% [markdown]
# ## The throughput of the large model
#
# `cost.price` needs no training. The activations share each link with the exchanges
# between the workers.

# %%
tokens_per_s = {"diloco": [], "a2cid2": []}
for label, compressor in compressors.items():
    for name, method in methods_with(compressor).items():
        price = cost.price(method, homes, topology="complete")
        tokens_per_s[name].append(price.performance.tokens_per_s)
        print(
            f"{label:20}{name:8}{price.performance.tokens_per_s:8,.0f} "
            f"tokens/s{price.performance.mfu:7.1%} MFU{price.sent_bytes / 1e6:7,.0f} MB and "
            f"{price.exchanges:.2f} exchanges per step"
        )

# %% [markdown]
# ## The loss of a small model
#
# A transformer of width 64 predicts the next byte of Python's reference manual. It runs on the same
# cluster, so A2CiD2 makes as many exchanges per step as it would with the large model. Every run
# has the same number of gradients.

# %%
problem = decentral.problem.language_model(4)
losses = {"diloco": [], "a2cid2": []}
for label, compressor in compressors.items():
    with warnings.catch_warnings():
        # The warnings report the rare exchanges that the table above shows.
        warnings.simplefilter("ignore", decentral.RunWarning)
        runs = decentral.compare(
            problem,
            "complete",
            methods_with(compressor),
            cluster=homes,
            stop=decentral.StopAtGradients(4 * steps),
            record=decentral.Record(count=2 if smoke else 10),
        )
    for name in losses:
        metrics = runs[name].metrics
        losses[name].append(metrics["batch_loss"][0, -3:].mean())
        print(
            f"{label:20}{name:8}training loss {losses[name][-1]:.2f}, "
            f"validation loss {metrics['validation_loss'][0, -1]:.2f}"
        )

# %%
figure, (left, right) = plt.subplots(1, 2, figsize=(9.0, 3.4), sharey=True, layout="constrained")
for name, style in plotting.styles(losses).items():
    left.plot(tokens_per_s[name], list(compressors), marker="o", label=name, **style)
    right.plot(losses[name], list(compressors), marker="o", **style)
left.set(title="Throughput of the 1B model", xlabel="tokens/s", xlim=(0, None))
right.set(title=f"Small model after {steps} steps", xlabel="training loss (nats per byte)")
left.invert_yaxis()
left.legend()
plt.show()

# %% [markdown]
# Without compression, the activations fill the links, so each halving of their size nearly doubles
# the throughput. DiLoCo gains less and less, because it also waits for its dense outer all-reduce.
# A2CiD2 never waits, and exchanges less often instead.
#
# In this run, `int8` costs almost no loss, and each stronger compressor costs more. That is one
# seed of a small model without tuning, so it shows how to ask the question rather than how a
# large model behaves.
