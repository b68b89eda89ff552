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
# # Estimate the cost on a real cluster
#
# A simulation shows how many steps a method needs. `decentral.cost` estimates how long a step of a *large* model takes on
# *real* hardware, without training it. It uses closed forms for the work inside a worker and the event simulator for the
# communication between workers. Its constants describe physical properties of the hardware. `docs/validation.md` reports its
# error against published measurements for each source. The mean error is about 10% for dense models and much larger for mixtures
# of experts, so read that page before you quote an estimate.
#
# This notebook considers a language model with 1.4 billion parameters on eight sites. Each site has eight H100 GPUs, and the
# sites are connected by an ordinary 10 Gb/s network. **All times below are estimates, not measurements.**

# %%
import os

import matplotlib.pyplot as plt
import numpy as np

import decentral
from decentral import cost, plotting
from decentral.cost import SimulatedStrategy

smoke = "DECENTRAL_SMOKE" in os.environ  # Tests use a smaller size.
points = 3 if smoke else 12
plt.rcParams.update(plotting.STYLE)

# %%
model = cost.Transformer(layers=24, hidden=2048, heads=16, ffn=8192, vocab=50368, sequence=2048)
h100 = decentral.cluster.device("H100-SXM5-80GB")


def cluster(gigabit_per_s):
    """Return a cluster of eight nodes with eight GPUs each, whose NICs have the given one-way bandwidth per node."""
    return cost.of_device(h100, devices=64, node_size=8, node_bytes_per_s=np.asarray(gigabit_per_s) * 1e9 / 8)


print(
    f"{float(model.parameters) / 1e9:.2f} billion parameters, peak per GPU: {h100.peak_flops('bf16') / 1e12:.0f} TFLOP/s in bf16"
)

# %% [markdown]
# ## Compare seven methods on eight workers
#
# Each site is one worker, whose eight GPUs shard one copy of the model (`sharding="zero_3"`). The method determines what is
# sent between the sites and when.

# %%
layout = cost.Layout(dp=64, workers=8, global_batch=1024, micro_batch=8, sharding="zero_3")
methods = [
    cost.Strategy("ddp", name="all-reduce every step"),
    SimulatedStrategy("acco", name="ACCO"),
    SimulatedStrategy({"kind": "local_sgd", "local_steps": 32}, name="local SGD, 32 steps"),
    SimulatedStrategy({"kind": "diloco", "local_steps": 100}, name="DiLoCo, 100 steps"),
    SimulatedStrategy("sparse_loco", name="SparseLoCo"),
    SimulatedStrategy("a2cid2", name="A2CiD2"),
    SimulatedStrategy("sgp", name="SGP"),
]
slow = {one.label: cost.estimate(model, layout, cluster(10.0), one) for one in methods}
plotting.breakdown_figure(
    "Breakdown of the step time at 10 Gb/s", {name: one.parts for name, one in slow.items()}
)

# %% [markdown]
# Each bar is one step on the same 1,024 sequences. From left to right, it shows the time of the arithmetic at peak speed, the
# overheads within a site, and, in red, the communication between sites that does not overlap with computation.
#
# With an all-reduce at every step, most of the time is spent on the network. **The same is true of synchronous gossip** (SGP),
# which sends the whole model after every gradient. Averaging less often (local SGD, DiLoCo) and compression (SparseLoCo) both
# help. ACCO and A2CiD2 never wait. ACCO's batch grows while the network is busy, and A2CiD2 makes fewer exchanges than its
# configured rate.

# %%
print(f"{'':24s}{'step':>9s}{'MFU':>8s}{'tokens/s':>12s}{'GB per device':>16s}{'GB sent per site':>19s}")
for name, one in slow.items():
    sent = float(one.link_bytes["network"]) / 1e9
    memory = float(one.memory.total_bytes) / 1e9
    tokens = float(one.tokens_per_s)
    print(
        f"{name:24s}{float(one.step_s):7.2f} s{float(one.mfu):8.1%}{tokens:12,.0f}{memory:16.1f}{sent:19.2f}"
    )

# %% [markdown]
# **These are costs per step, so they do not show which method trains best.** A method that averages rarely may need more steps,
# or may never reach the same loss. Use `decentral.simulate` on a smaller model to measure that. The estimates for asynchronous
# methods are extrapolations, because there are no published measurements to validate them against.
#
# ## Vary the network bandwidth
#
# All functions in `cost` broadcast, so an array of bandwidths gives an array of estimates.

# %%
gigabits = np.geomspace(1, 3200, points)
figure, axes = plt.subplots(figsize=(7.2, 4.2), layout="constrained")
styles = plotting.styles([one.label for one in methods])
for one in methods:
    mfu = np.broadcast_to(cost.estimate(model, layout, cluster(gigabits), one).mfu, gigabits.shape)
    axes.plot(gigabits, 100 * mfu, label=one.label, **styles[one.label])
for rate, label in ((1, "home fiber"), (25, "cloud"), (400, "one NIC"), (3200, "eight NICs")):
    axes.annotate(label, (rate, 1), ha="center", va="bottom", fontsize=7.5, color="#6b6b6b")
axes.set(
    xscale="log",
    xlim=(0.5, 6500),
    ylim=(0, None),
    xlabel="one-way bandwidth per site (Gb/s)",
    ylabel="model FLOPs utilization, MFU (%)",
)
axes.set_title("MFU against network bandwidth")
axes.legend(fontsize=8)
plt.show()

# %% [markdown]
# On the right, all curves converge, so there is little to gain on a modern data-center network. On the left, the methods that
# average rarely have the highest MFU. ACCO's curve is flat because its batch grows, and the cost model cannot predict whether
# these additional samples per update are useful. A2CiD2's curve is flat because it communicates less often on slower links.
#
# ## Estimate the time, price and energy of a full run
#
# The run uses 28 billion tokens, or 20 per parameter. No prices are built in, so **you** provide the price per GPU-hour, in any
# currency.

# %%
bill = cost.Conditions(tokens=28e9, price_per_device_hour=2.5, kg_co2_per_kwh=0.1, pue=1.2)
for one in (methods[0], methods[3]):
    for rate in (10.0, 400.0):
        run = cost.estimate(model, layout, cluster(rate), one, bill)
        print(
            f"{one.label:24s}{rate:5.0f} Gb/s: {float(run.run_s) / 3600:7.1f} hours, price {float(run.run_money):9,.0f}, "
            f"{float(run.run_kwh) / 1e3:5.1f} MWh"
        )

# %% [markdown]
# ## Sensitivity to the inputs
#
# `cost.sensitivity` returns the percentage by which the step time changes when an input changes by 1%. A value of 1 means that
# the step time is proportional to that input.

# %%
for label in ("all-reduce every step", "DiLoCo, 100 steps"):
    effects = cost.sensitivity(slow[label], change=0.1)
    largest = sorted(effects.items(), key=lambda entry: -abs(float(entry[1])))[:4]
    print(f"{label:24s}", ", ".join(f"{name} {float(effect):+.2f}" for name, effect in largest))

# %% [markdown]
# The command line gives the same estimates. It can also search for the best layout, and it reports an uncertainty interval for
# each value:
#
# ```
# decentral cost slow_network --search --plot bars.png
# ```
#
# Next: [an optical node](05_an_optical_node.py).
