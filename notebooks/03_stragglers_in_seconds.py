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
# # Measure the cost of stragglers
#
# A few slow workers (stragglers) can delay a whole cluster, and the delay depends on the training
# method. In this tutorial, four methods train the same model on the same cluster with stragglers.
# You will see the idle time in Gantt charts, compare convergence per second and per gradient, and
# measure the time to a target loss as the stragglers get slower.

# %%
import os
import warnings

import matplotlib.pyplot as plt

import decentral
from decentral import analysis, plotting, problem, topology
from decentral.cluster import LogNormal

smoke = "DECENTRAL_SMOKE" in os.environ  # The tests run a smaller version.
workers, seconds, seeds = (8, 3.0, 1) if smoke else (32, 12.0, 3)
factors = (4.0,) if smoke else (1.0, 4.0, 8.0)
plt.rcParams.update(plotting.STYLE)

# %% [markdown]
# ## The cluster
#
# The compute time of a gradient is log-normal with a mean of 0.1 s. Links have a latency of 5 ms,
# and each worker's NIC transmits 1 MB/s. One eighth of the workers are slower by a factor that we
# will vary. The graph is exponential, so each worker is linked to the workers at distances 1, 2, 4,
# 8, ... on a ring.


# %%
def cluster(slow_factor):
    return decentral.Cluster(
        compute=LogNormal(mean_s=0.1, sigma=0.3),
        links=decentral.Links(latency_s=0.005, nic_bytes_per_s=1e6),
        slow_workers=workers // 8,
        slow_factor=slow_factor,
    )


graph = topology.named("exponential", n=workers)
digits = problem.digits(n=workers, partition="iid", batch_size=8, dtype="float32")

# %% [markdown]
# ## Four methods
#
# * **All-reduce** is synchronous SGD. Every worker computes a gradient, and their mean updates a
#   single global model. Each step waits for the slowest worker.
# * **Backup workers** is synchronous SGD that takes a step as soon as seven eighths of the workers
#   have finished. The work of the remaining workers is discarded.
# * **Parameter server** is asynchronous SGD. Each worker sends its gradient as soon as it is ready,
#   and the server discards gradients that are too stale (Ringmaster ASGD).
# * **Gossip** is asynchronous and has no server. Pairs of available neighbors average their models
#   while they keep computing.
#
# The learning rates differ, because a mean of many gradients allows larger steps than a single
# gradient of eight images. They were chosen by hand on a grid with factors of two. `decentral` can
# also tune them with the same budget for each method (see the documentation of `[tune]`).


# %%
def sgd(learning_rate):
    return decentral.SGD(optimizer={"kind": "sgd", "learning_rate": learning_rate})


methods = {
    "all-reduce": (sgd(4.0), decentral.AllReduce(collective="tree")),
    "backup workers": (
        sgd(4.0),
        decentral.AllReduce(first=workers - workers // 8, collective="tree"),
    ),
    "parameter server": (sgd(0.16), decentral.Server(max_delay=2 * workers)),
    "gossip": (
        decentral.Gossip(optimizer={"kind": "sgd", "learning_rate": 2.0}),
        decentral.Rendezvous(),
    ),
}


def compare(slow_factor):
    return decentral.Comparison(
        [
            decentral.simulate(
                digits, graph, algorithm, protocol,
                cluster=cluster(slow_factor), stop=seconds, seeds=seeds,
                record=decentral.Record(count=60), name=name, progress=True,
            )
            for name, (algorithm, protocol) in methods.items()
        ]
    )  # fmt: skip


# The simulator warns that the backup workers and the server discard all gradients of some
# stragglers. The data are IID.
warnings.filterwarnings("ignore", "(backup workers|parameter server): no gradient")
results = {factor: compare(factor) for factor in factors}
results[4.0]

# %% [markdown]
# ## Idle time
#
# This Gantt chart shows the first two seconds of all-reduce, with stragglers that are four times
# slower. A worker computes during the blue intervals and is idle during the white ones.

# %%
plotting.gantt_figure(
    results[4.0]["all-reduce"].trace, until_s=min(seconds, 2.0), title="all-reduce"
)

# %% [markdown]
# With gossip on the same cluster, no worker is idle. The price is staleness, which is shown below
# the chart. If an exchange with a neighbor changes the parameters while a gradient is being
# computed, that gradient is stale when it is applied.

# %%
plotting.gantt_figure(results[4.0]["gossip"].trace, until_s=min(seconds, 2.0), title="gossip")

# %% [markdown]
# ## Convergence per second and per gradient
#
# The next two figures show the same runs against simulated time and against the total number of
# gradients. Per gradient, the synchronous methods do well, because they average fresh gradients.
# Gossip needs the most gradients, because its workers' models differ from each other. Per second,
# all-reduce is the slowest method, because it computes the fewest gradients.

# %%
results[4.0].plot("suboptimality", title="Convergence per second")

# %%
results[4.0].plot("suboptimality", against="gradients", title="Convergence per gradient")

# %% [markdown]
# ## Time to a target as the stragglers get slower
#
# This figure shows the simulated time that each method needs to reach a suboptimality of 0.15. A
# point is missing if one of the seeds did not reach the target before the run ended.

# %%
figure, axes = plt.subplots(figsize=(6.2, 3.8), layout="constrained")
target = 1.5 if smoke else 0.15
styles = plotting.styles(methods)
times = {
    name: [results[factor][name].time_to_target("suboptimality", target) for factor in factors]
    for name in methods
}
for name, reached in times.items():
    mean, half_width = analysis.mean_interval([list(at) for at in zip(*reached, strict=True)])
    axes.errorbar(factors, mean, half_width, marker="o", capsize=3, label=name, **styles[name])
axes.set_xticks(factors, [f"{factor:g}" for factor in factors])
axes.set(
    ylim=(0, None),
    xlabel="slowdown factor of the stragglers",
    ylabel=f"time to suboptimality {target} (s)",
)
axes.set_title("The cost of stragglers")
axes.legend()
plt.show()

# %%
for name, reached in times.items():
    print(
        f"{name:16s}",
        *(f"x{factor:g}: {at.mean():6.2f} s " for factor, at in zip(factors, reached, strict=True)),
    )

# %% [markdown]
# ## Summary
#
# * **All-reduce suffers the full slowdown**, because each step takes as long as the slowest worker.
# * **Backup workers are the cheapest remedy** if you know the number of stragglers and can do
#   without their data. Here the data are IID. With non-IID data, the model would never see the
#   stragglers' images. To try this, change `partition="iid"` to `"label"`.
# * **Asynchronous methods are hardly affected**, because no worker waits. They pay with stale
#   gradients, even without stragglers.
#
# No method is best on all clusters. `docs/paper_figures.md` shows which method is fastest under
# which conditions. The next tutorial [estimates the cost of training on a
# real cluster](04_price_it_on_a_cluster.ipynb).
