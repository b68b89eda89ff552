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
# # A gallery of topologies
#
# The communication graph determines how fast the workers reach consensus. This notebook shows the
# built-in graph families, introduces two constants that measure their connectivity, checks the
# constants against simulations, and ends with real networks.

# %%
import os

import matplotlib.pyplot as plt
import numpy as np

import decentral
from decentral import plotting, problem, topology

smoke = "DECENTRAL_SMOKE" in os.environ  # The tests run a smaller version.
n = 8 if smoke else 16
plt.rcParams.update(plotting.STYLE)

# %%
names = (
    "path", "ring", "star", "grid", "torus", "hypercube",
    "exponential", "complete", "barbell", "lollipop", "random_geometric", "watts_strogatz",
)  # fmt: skip
graphs = {name: topology.named(name, n=n) for name in names}
plotting.network_figure(graphs, columns=6)

# %% [markdown]
# ## The graph constants χ₁ and χ₂
#
# * **χ₁** is the inverse of the smallest positive eigenvalue of the Laplacian. Gossip needs a time
#   of about χ₁, measured in exchanges per worker, to shrink the slowest mode of disagreement
#   by a factor of e.
# * **χ₂** is half the largest effective resistance of an edge. Accelerated methods (A2CiD2, DADAO)
#   need a time of about √(χ₁χ₂), which is shorter because χ₂ ≤ χ₁.
#
# All graphs below have the same communication budget, which is one exchange per worker and
# second on average.

# %%
print(f"{'':18s}{'edges':>6s}{'degree':>8s}{'χ₁':>8s}{'χ₂':>7s}{'√χ₁χ₂':>8s}")
for name, graph in sorted(graphs.items(), key=lambda entry: entry[1].chi_1):
    degrees = f"{graph.degrees.min()}-{graph.degrees.max()}"
    print(
        f"{name:18s}{len(graph.edges):6d}{degrees:>8s}{graph.chi_1:8.2f}{graph.chi_2:7.2f}"
        f"{np.sqrt(graph.chi_1 * graph.chi_2):8.2f}"
    )

# %% [markdown]
# ## Check the constants against simulations
#
# Every worker starts from different parameters, and the learning rate is zero, so the workers only
# average. We measure how fast the consensus distance decays under gossip and under A2CiD2, using
# the same sequence of exchanges for both.

# %%
seconds, seeds = (8.0, 2) if smoke else (150.0, 4)
shown = ("path", "ring", "star", "torus", "exponential", "complete")
frozen = {"kind": "sgd", "learning_rate": 0.0}
quadratic = problem.quadratic(n=n, d=32, dtype="float32", initial="per_worker")
algorithms = {
    "gossip": decentral.Gossip(optimizer=frozen),
    "a2cid2": decentral.A2CiD2(optimizer=frozen),
}
comparisons = {
    name: decentral.Comparison(
        [
            decentral.simulate(
                quadratic, graphs[name], algorithm, stop=seconds, seeds=seeds, name=method,
                record=decentral.Record(count=150, evaluate=False),
            )
            for method, algorithm in algorithms.items()
        ]
    )
    for name in shown
}  # fmt: skip

# %%
figure, panels = plt.subplots(1, 2, figsize=(10.0, 3.9), sharey=True, layout="constrained")
colors = plotting.colors(shown)
rates = {method: [] for method in algorithms}
for axes, method in zip(panels, algorithms, strict=True):
    for name in shown:
        result = comparisons[name][method]
        distance = result.metrics["consensus_distance"].mean(axis=0)
        time_s = result.metrics["time_s"][0]
        good = distance > 1e-9 * distance[0]
        axes.plot(time_s[good], distance[good] / distance[0], color=colors[name], label=name)
        late = good & (distance < 0.3 * distance[0])  # Here, only the slowest mode remains.
        rates[method].append(-1 / np.polyfit(time_s[late], np.log(distance[late]), 1)[0])
    axes.set(yscale="log", xlabel="simulated time (s)", xlim=(0, 0.6 * seconds))
    axes.set_title(method)
panels[0].set_ylabel("consensus distance / initial value")
panels[1].legend(fontsize=8)
plt.show()

# %%
figure, axes = plt.subplots(figsize=(5.6, 4.2), layout="constrained")
chi_1 = np.array([graphs[name].chi_1 for name in shown])
both = np.array([np.sqrt(graphs[name].chi_1 * graphs[name].chi_2) for name in shown])
axes.plot(chi_1, rates["gossip"], "o", color="#3f90da", label="gossip vs. χ₁")
axes.plot(both, rates["a2cid2"], "s", color="#bd1f01", label="A2CiD2 vs. √(χ₁χ₂)")
line = np.geomspace(0.5, chi_1.max() * 1.2, 2)
axes.fill_between(
    line,
    line,
    2 * line,
    color="#94a4a2",
    alpha=0.25,
    linewidth=0,
    label="1 to 2 times the constant",
)
for method, constants in (("gossip", chi_1), ("a2cid2", both)):
    for name, x, y in zip(shown, constants, rates[method], strict=True):
        if name in ("path", "ring", "complete"):
            axes.annotate(name, (x, y), xytext=(6, -10), textcoords="offset points", fontsize=7.5)
axes.set(
    xscale="log",
    yscale="log",
    xlabel="graph constant (s)",
    ylabel="measured time to decay by a factor of e (s)",
)
axes.set_title("Predicted and measured consensus times")
axes.legend(fontsize=8)
plt.show()

# %% [markdown]
# The consensus distance is a squared distance. For gossip, theory predicts that its long-run decay
# time is between χ₁ and 2χ₁, which is the shaded band. The lower limit holds because the expected
# deviation from consensus decays in a time of 2χ₁, and thus its square in χ₁. The upper limit holds
# because each exchange removes half of the squared difference between its two workers. The measured
# points are in or near the band. They are averages over a few seeds and a finite time.
#
# The momentum of A2CiD2 helps on a path or a ring, but brings no gain on a well-connected graph.
#
# ## Optimize the edge rates
#
# All communication between the two halves of a barbell passes through its bridge. `rates="optimal"`
# redistributes the same number of exchanges over the edges so that √(χ₁χ₂) is minimal. In the
# drawing, thicker edges have more exchanges.

# %%
bells = {
    f"{rates}: √χ₁χ₂ = {np.sqrt(bell.chi_1 * bell.chi_2):.1f}": bell
    for rates in ("uniform", "optimal")
    for bell in [topology.named("barbell", n=8 if smoke else 12, rates=rates)]
}
plotting.network_figure(bells)

# %% [markdown]
# ## Real networks
#
# The packaged networks have latencies and bandwidths, with a source for every value. In a spec,
# `topology = "wan_five"` selects both the graph and the links. `pip install 'decentral[networks]'`
# adds about 200 more networks, such as `topohub:topozoo/Geant2012`.

# %%
real = {name: decentral.cluster.read_cluster(name) for name in decentral.cluster.cluster_names()}
for name, spec in real.items():
    print(f"{name:16s}{spec.total_devices:4d} devices: {spec.description}")
plotting.network_figure({name: name for name in real})

# %% [markdown]
# To use your own graph, pass any connected networkx graph to `decentral.simulate`
# or `decentral.compare`.
