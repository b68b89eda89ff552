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
# # Run an algorithm on eight real processes
#
# We write an algorithm, simulate it, and run the same object on eight real processes that compute
# and communicate concurrently. Then we check that the simulator reproduces both their states
# and their timing.

# %%
import os
import tempfile

import jax
import matplotlib.pyplot as plt

import decentral
from decentral import plotting, problem, topology
from decentral.analysis.fit_cluster import write_cluster
from decentral.cluster import Gamma
from decentral.live import live, verify

# Tests use the small size.
workers, seconds = (2, 2.0) if "DECENTRAL_SMOKE" in os.environ else (8, 15.0)
plt.rcParams.update(plotting.STYLE)

# %% [markdown]
# ## Define the algorithm
#
# This is gossip SGD with sign updates.
# [02_write_your_own_algorithm.ipynb](02_write_your_own_algorithm.ipynb) explains the five methods.


# %%
@decentral.pytree
class SignGossip(decentral.Algorithm):
    learning_rate: float = 0.01

    def init(self, params, key):
        return params

    def update(self, state, gradient, key):
        return jax.tree.map(
            lambda x, g: x - self.learning_rate * jax.numpy.sign(g), state, gradient
        )

    def message(self, state, local, key):
        return state, state

    def receive(self, state, message, mine, weight):
        return jax.tree.map(
            lambda x, theirs, ours: x + 0.5 * weight * (theirs - ours), state, message, mine
        )

    def eval_params(self, state):
        return state


# %% [markdown]
# ## Run it in the simulator and on real processes
#
# `live` takes the same arguments as `simulate`. The processes need a few seconds to start. They
# then emulate the cluster with sleeps, so that a gradient takes 0.1 s on average and a
# message takes 20 ms.

# %%
digits, ring = (
    problem.digits(n=workers, batch_size=8, dtype="float32"),
    topology.named("ring", n=workers),
)
run = digits, ring, SignGossip(), decentral.Rendezvous()
cluster = decentral.Cluster(Gamma(mean_s=0.1, shape=9.0), decentral.Links(latency_s=0.02))

simulated = decentral.simulate(*run, cluster=cluster, stop=seconds, name="simulated")
real = live(*run, cluster=cluster, stop=seconds, name="real")
decentral.Comparison([simulated, real]).plot("loss", against="seconds")

# %% [markdown]
# ## Verify the live run
#
# The curve of the live run comes from a replay of the events that the processes logged. `verify`
# checks that the states in the replay are bitwise equal to those that the processes held.

# %%
print(verify(real))

# %% [markdown]
# ## Calibrate the simulator on your machines
#
# `write_cluster` turns the measured times into a cluster file, with which you can simulate any
# other algorithm.

# %%
with tempfile.TemporaryDirectory() as folder:
    print(write_cluster(real.trace, f"{folder}/mine.toml"))
    mine = decentral.load_cluster(f"{folder}/mine.toml")

calibrated = decentral.simulate(*run, cluster=mine, stop=seconds, name="calibrated")
for result in (real, calibrated, simulated):
    rates = result.trace.realized_rates()
    print(
        f"{result.name:10}  {rates['gradient']:.2f} gradients and {rates['exchange']:.2f} "
        "exchanges per worker and second"
    )
