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

from decentral import cost, plotting

smoke = "DECENTRAL_SMOKE" in os.environ  # Tests use a smaller size.
points = 2 if smoke else 12
plt.rcParams.update(plotting.STYLE)

# %%
cluster = {
    "model": {"layers": 24, "hidden": 2048, "heads": 16, "ffn": 8192, "vocab": 50368, "sequence": 2048},
    "hardware": {"device": "H100-SXM5-80GB"},
    "devices": 64,
    "workers": 8,
    "global_batch": 1024,
    "links": {"kind": "nodes", "node_size": 8, "nic_bytes_per_s": 10e9 / 8},
}

# %% [markdown]
# ## Compare seven methods on eight workers
#
# Each site is one worker, whose eight GPUs use the fastest layout that fits into memory. The method determines what is
# sent between the sites and when.

# %%
methods = [
    {"kind": "all_reduce"},
    {"kind": "acco"},
    {"kind": "local_sgd", "local_steps": 32},
    {"kind": "diloco", "local_steps": 100},
    {"kind": "sparse_loco"},
    {"kind": "a2cid2"},
    {"kind": "sgp"},
]
spec = {"cluster": cluster, "algorithm": methods}
slow = cost.compare_methods(spec)
plotting.breakdown_figure("Breakdown of the step time at 10 Gb/s", slow.parts_s())

# %% [markdown]
# Each bar is one step on the same 1,024 sequences. From left to right, it shows the time of the arithmetic at peak speed, the
# overheads within a site, and, in red, the communication between sites that does not overlap with computation.
#
# With an all-reduce at every step, most of the time is spent on the network. **The same is true of synchronous gossip** (SGP),
# which sends the whole model after every gradient. Averaging less often (local SGD, DiLoCo) and compression (SparseLoCo) both
# help. ACCO and A2CiD2 never wait. ACCO's batch grows while the network is busy, and A2CiD2 makes fewer exchanges than its
# configured rate.

# %%
print(slow.table())

# %% [markdown]
# **These are costs per step, so they do not show which method trains best.** A method that averages rarely may need more steps,
# or may never reach the same loss. Use `decentral.simulate` on a smaller model to measure that. The estimates for asynchronous
# methods are extrapolations, because there are no published measurements to validate them against.
#
# ## Vary the network bandwidth
#
# `overrides` changes keys of the spec, like `--set` on the command line.

# %%
gigabits = np.geomspace(1, 3200, points)
figure, axes = plt.subplots(figsize=(7.2, 4.2), layout="constrained")
reports = [
    cost.compare_methods(spec, overrides=[f"cluster.links.nic_bytes_per_s={rate * 1e9 / 8}"])
    for rate in gigabits
]
for name, style in plotting.styles(list(slow.prices)).items():
    percent = [100 * report.prices[name].performance.mfu for report in reports]
    axes.plot(gigabits, percent, label=name, **style)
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
bill = ["cluster.tokens=28e9", "cluster.prices={device_hour=2.5, kg_co2_per_kwh=0.1, pue=1.2}"]
print(cost.compare_methods(spec, algorithms=["all_reduce", "diloco"], overrides=bill))

# %% [markdown]
# The command line gives the same estimates. It can also list other layouts, and show which hardware parameter matters most:
#
# ```
# decentral cost slow_network --search --sensitivity --plot bars.png
# ```
#
# Next: [an optical node](05_an_optical_node.py).
