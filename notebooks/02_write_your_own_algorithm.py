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
# # Write your own algorithm
#
# In this tutorial you implement a new method and run it on a simulated cluster with stragglers. You describe what **one** worker
# does, as a few pure functions of its state. The simulator decides when each event happens, which workers take part, and how
# long it takes.
#
# The method is *clipped momentum*: gossip SGD with momentum and gradient clipping, which limits the effect of an outlier
# mini-batch.

# %%
import dataclasses
import os
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

import decentral
from decentral import plotting, problem, topology
from decentral.algorithm import WithOptimizer, neighbor_mask
from decentral.cluster import LogNormal
from decentral.protocol import Requirements
from decentral.testing import AlgorithmCheckFailed, check_algorithm

smoke = "DECENTRAL_SMOKE" in os.environ  # The tests run this notebook at a smaller size.
workers, seconds, seeds = (4, 3.0, 2) if smoke else (16, 30.0, 5)

# %% [markdown]
# ## Define five methods
#
# | Method | Receives | Returns |
# |---|---|---|
# | `init` | the initial parameters | the state of a worker |
# | `update` | the state, and a gradient computed at `eval_params(state)` | the state after the gradient step |
# | `message` | the state | the message to send, and the state after sending it |
# | `receive` | the state, a neighbor's message, and this worker's own message (`mine`) | the state after the exchange |
# | `eval_params` | the state | the parameters to evaluate |
#
# You choose the contents of the state. Here it holds the parameters `x` and a velocity. The parameters can be any pytree of
# arrays, such as the layers of a neural network, so all arithmetic uses `jax.tree.map`. Hyperparameters are fields of the class,
# and the float fields can be changed later without recompiling.
#
# This first version contains two common mistakes.


# %%
class State(NamedTuple):
    x: jax.Array
    velocity: jax.Array


@decentral.pytree  # Makes the class a frozen dataclass whose float fields JAX can trace.
class FirstAttempt(decentral.Algorithm):
    learning_rate: float = 0.05
    momentum: float = 0.9
    clip: float = 1.0

    def init(self, params, key):
        return State(params, jax.tree.map(jnp.zeros_like, params))

    def update(self, state, gradient, key):
        norm = jnp.sqrt(sum(jnp.sum(g**2) for g in jax.tree.leaves(gradient)))
        if norm > self.clip:
            gradient = jax.tree.map(lambda g: g * self.clip / norm, gradient)
        velocity = jax.tree.map(lambda v, g: self.momentum * v + g, state.velocity, gradient)
        return State(jax.tree.map(lambda x, v: x - self.learning_rate * v, state.x, velocity), velocity)

    def message(self, state, local, key):
        return state.x, state

    def receive(self, state, message, mine, weight):
        return state._replace(x=jax.tree.map(lambda x, theirs: x + 0.5 * theirs, state.x, message))

    def eval_params(self, state):
        return state.x

    def conserved(self, state):
        return state.x  # Declares that an exchange does not change the sum of x over its two workers.


# %% [markdown]
# Before any simulation, `check_algorithm` runs the conformance checks that the built-in algorithms pass.

# %%
try:
    check_algorithm(FirstAttempt())
except AlgorithmCheckFailed as error:
    print(error)

# %% [markdown]
# The check **`traced`** fails because JAX cannot trace `update`. JAX traces the function once with abstract values and then runs
# it for all workers, but `if norm > self.clip` needs a concrete value. Replace the branch by arithmetic or by `jnp.where`. (The
# remaining checks are skipped, because they would fail for the same reason.)


# %%
@decentral.pytree
class SecondAttempt(FirstAttempt):
    def update(self, state, gradient, key):
        norm = jnp.sqrt(sum(jnp.sum(g**2) for g in jax.tree.leaves(gradient)))
        shrink = jnp.minimum(1.0, self.clip / (norm + 1e-12))
        velocity = jax.tree.map(lambda v, g: self.momentum * v + shrink * g, state.velocity, gradient)
        return State(jax.tree.map(lambda x, v: x - self.learning_rate * v, state.x, velocity), velocity)


try:
    check_algorithm(SecondAttempt())
except AlgorithmCheckFailed as error:
    print(error)

# %% [markdown]
# Now the check **`conserved`** fails, because an exchange changes the sum of the two workers' parameters. Indeed, `receive` adds
# half of the neighbor's parameters without subtracting half of its own. Every exchange would shift the average of all models,
# and no learning rate could correct that. The check detects this only because the class defines `conserved`.
#
# The two workers must make opposite updates, so each adds half of `theirs - mine`. Use `mine` instead of the current `state.x`.
# On a cluster the message arrives with a delay, and `x` may have changed since `mine` was sent.


# %%
@decentral.pytree
class ClippedMomentum(SecondAttempt):
    """Gossip with momentum and clipped gradients."""

    def receive(self, state, message, mine, weight):
        x = jax.tree.map(
            lambda x, theirs, own: x + 0.5 * weight * (theirs - own), state.x, message, mine
        )  # fmt: skip
        return state._replace(x=x)


check_algorithm(ClippedMomentum())
print("All checks pass.")

# %% [markdown]
# (`weight` is below 1 for Poisson clocks on links with delays, where it keeps averaging stable, and 1 otherwise. The weights of
# a mixing matrix are already applied to `message`.)
#
# ## Run it without delays
#
# We first compare the new method with the built-in gossip on a ring. The problem is a sum of quadratics, whose optimum is known.
# The effective step sizes are equal, because a learning rate of 0.005 with momentum 0.9 corresponds to 0.005 / (1 - 0.9) = 0.05.

# %%
quadratic = problem.quadratic(n=workers, d=10, heterogeneity=0.3, noise=0.5, dtype="float32")
ring = topology.named("ring", n=workers)
mine = ClippedMomentum(learning_rate=0.005, momentum=0.9)
plain = decentral.Gossip(optimizer={"kind": "sgd", "learning_rate": 0.05})
ideal = decentral.Comparison(
    [
        decentral.simulate(
            quadratic, ring, algorithm, stop=3 * seconds, seeds=seeds, name=name, progress=True
        )
        for name, algorithm in (("clipped", mine), ("gossip", plain))
    ]
)
ideal

# %% [markdown]
# ## Run it on a cluster with stragglers
#
# On a cluster, computation and communication take time. A gradient takes a random time of 0.1 s on average, and two workers are
# four times slower than the others. A message takes 5 ms plus its size divided by the bandwidth, and 1 % of the messages are
# lost. Under `Rendezvous`, available neighbors exchange models while they continue to compute, so gradients can be stale.
# **The algorithm's code does not change.**

# %%
cluster = decentral.Cluster(
    compute=LogNormal(mean_s=0.1, sigma=0.3),
    links=decentral.Links(latency_s=0.005, nic_bytes_per_s=1e6),
    faults=decentral.Faults(loss=0.01),
    slow_workers=max(1, workers // 8),
    slow_factor=4.0,
)


def on_cluster(algorithm, protocol, name):
    return decentral.simulate(
        quadratic, ring, algorithm, protocol, cluster=cluster, stop=seconds, seeds=seeds, name=name, progress=True
    )  # fmt: skip


clipped = on_cluster(mine, decentral.Rendezvous(), "clipped")
gossip = on_cluster(plain, decentral.Rendezvous(), "gossip")
all_reduce = on_cluster(
    decentral.SGD(optimizer={"kind": "sgd", "learning_rate": 0.05}), decentral.AllReduce(), "all-reduce"
)
race = decentral.Comparison([clipped, gossip, all_reduce])
race.plot("distance_to_optimum", title="On a cluster with stragglers")

# %% [markdown]
# The all-reduce waits for the slowest worker at every step. The gossip methods never wait, and compute five times as many
# gradients. This is not yet a fair comparison, because all three use the same step size, although a mean of sixteen gradients
# allows a larger one. [The next notebook](03_stragglers_in_seconds.py) gives each method its own step size. The next cell prints
# the number of gradients of each method, and the time at which `distance_to_optimum` first fell below 0.1.

# %%
for result in race:
    gradients = result.metrics["gradients"][:, -1].mean()
    reached = result.time_to_target("distance_to_optimum", 0.1)
    print(
        f"{result.name:10s} {gradients:6.0f} gradients; time to reach 0.1: {[f'{t:.1f} s' for t in reached]}"
    )

# %% [markdown]
# The Gantt chart shows the activity of each worker. The two stragglers need four times as long for a gradient, and the other
# workers do not wait for them.

# %%
plotting.gantt_figure(clipped.trace, until_s=min(seconds, 4.0), title="Clipped momentum on the cluster")

# %% [markdown]
# ## Vary the clipping threshold
#
# To try other hyperparameters, pass them to the constructor.

# %%
levels = (1.0,) if smoke else (0.3, 1.0, 3.0)
clips = decentral.Comparison(
    [
        on_cluster(ClippedMomentum(learning_rate=0.005, clip=clip), decentral.Rendezvous(), f"clip {clip}")
        for clip in levels
    ]
)
clips.plot("suboptimality", title="Effect of the clipping threshold")

# %% [markdown]
# The gradient noise of this problem has no outliers, so clipping only slows convergence, and a lower threshold slows it more. On
# non-IID data, clipping also adds a bias, because the clipped gradients no longer sum to zero at the optimum.

# %% [markdown]
# ## A synchronous method with an optimizer
#
# `WithOptimizer` supplies `init`, `update` and `eval_params` for any optimizer, with the parameters in `state.x`. The method
# `requirements` chooses the communication. With `per_neighbor=True`, the neighbors' messages arrive separately, in one row per
# *port*. A port is a neighbor's position in the worker's row of `environment.neighbors`. If nothing has arrived on a port, its
# `weight` is 0. This method takes the median of the models that have arrived and its own:


# %%
@decentral.pytree
class Median(WithOptimizer):
    def requirements(self, environment):
        return Requirements(patterns=("mix",), per_neighbor=True)

    def message(self, state, local, key):
        return state.x, state

    def receive(self, state, message, mine, weight):
        def median(own, rows):
            arrived = jax.vmap(jnp.where, (0, 0, None))(weight != 0, rows, jnp.nan)
            return jnp.nanmedian(jnp.concatenate([own[None], arrived]), axis=0)

        return state._replace(x=jax.tree.map(median, state.x, message))


check_algorithm(Median({"kind": "adam", "learning_rate": 0.05}))

# %% [markdown]
# ## An attacker
#
# A `PerWorker` in a traced field gives each worker its own value. Here worker 0 sends a huge model. A callback records a metric
# of the honest workers alone:


# %%
@decentral.pytree
class Attacked(Median):
    is_attacker: object = None

    def message(self, state, local, key):
        return jax.tree.map(lambda x: jnp.where(self.is_attacker, 1e6, x), state.x), state


def honest_size(evaluation):
    evaluation.metrics["honest_size"] = np.abs(evaluation.states.x[1:]).max()


bowls = problem.quadratic(n=6, d=3, heterogeneity=1.0)
attacked = Attacked(0.05, is_attacker=decentral.PerWorker(np.arange(6) == 0))
result = decentral.simulate(bowls, "complete", attacked, stop=30.0, callback=honest_size)
assert result.metrics["honest_size"].max() < 100

# %% [markdown]
# ## A2CiD2 with a rate per worker
#
# In this variant, the momentum rate grows with a worker's degree. An optimizer cannot take a `PerWorker`.


# %%
@decentral.pytree
class ByDegree(decentral.A2CiD2):
    def resolve(self, problem, environment):
        resolved = super().resolve(problem, environment)
        if self.eta is not None:
            return resolved
        degrees = (environment.neighbors >= 0).sum(axis=1)
        return dataclasses.replace(resolved, eta=decentral.PerWorker(resolved.eta * degrees / degrees.mean()))


print(decentral.simulate(bowls, "path", ByDegree(0.02), stop=30.0).algorithm.eta)

# %% [markdown]
# ## An asynchronous method with state per edge
#
# State per edge is an array with one row per port, and `local.port` selects the row of a message's receiver. This version of ADMM
# should reach the exact optimum on non-IID data. It is written for parameters that are one vector, and **it has a bug**:


# %%
@decentral.pytree
class EdgeADMM(decentral.Algorithm):
    learning_rate: float = 0.05
    penalty: float = 1.0
    is_neighbor: object = None  # Unused ports pad the rows of workers with few neighbors.

    def requirements(self, environment):
        return Requirements(patterns=("exchange", "push", "mix"), per_neighbor=True)

    def resolve(self, problem, environment):
        return dataclasses.replace(self, is_neighbor=neighbor_mask(self, environment))

    def init(self, params, key):
        return params, jnp.zeros((len(self.is_neighbor), *params.shape), params.dtype)

    def update(self, state, gradient, key):
        x, z = state
        pull = self.penalty * len(z) * x - z.sum(axis=0)
        return x - self.learning_rate * (gradient + pull), z

    def message(self, state, local, key):
        x, z = state
        return 2 * self.penalty * x - z[local.port], state

    def receive(self, state, message, mine, weight):
        x, z = state
        return x, jnp.where(weight[:, None] != 0, (z + message) / 2, z)

    def eval_params(self, state):
        return state[0]


def final_error(algorithm):
    return decentral.simulate(bowls, "path", algorithm, stop=1000.0).metrics["distance_to_optimum"][0, -1]


print(f"{final_error(EdgeADMM()):.1e}")

# %% [markdown]
# ## Find the bug
#
# The error should be close to 0. Under `jax.disable_jit()`, `print` and `breakpoint()` see the real values of each event:


# %%
@decentral.pytree
class Watched(EdgeADMM):
    def update(self, state, gradient, key):
        print("rows:", len(state[1]), "neighbors:", self.is_neighbor)
        return super().update(state, gradient, key)


with jax.disable_jit():
    decentral.simulate(
        bowls, "path", Watched(), stop=decentral.StopAtGradients(6), record=decentral.Record(count=1)
    )

# %% [markdown]
# The workers at the ends of the path have two rows but one neighbor, so the number of rows is not the degree:


# %%
@decentral.pytree
class FixedADMM(EdgeADMM):
    def update(self, state, gradient, key):
        x, z = state
        pull = self.penalty * self.is_neighbor.sum() * x - z.sum(axis=0)
        return x - self.learning_rate * (gradient + pull), z


assert final_error(FixedADMM()) < 1e-6

# %% [markdown]
# ## Next steps
#
# * To use your own model and data, call `decentral.Problem.from_sample_loss(loss, params, data)` with any JAX loss function.
# * To train a neural network, use `problem.mlp(n=8)`, `image_classifier` or `transformer`. The algorithm's code does not change.
# * For continuous dynamics between events, as in A2CiD2, define `flow(state, dt)`. For default step sizes from theory, define
#   `resolve(problem, environment)`. The guide `docs/write_an_algorithm.md` covers both, and algorithms with a server.
# * That guide also shows how to use the algorithm in specs. To add a protocol or an op, see `docs/write_a_protocol.md`.
# * `docs/add_an_algorithm.py` is a short template that you can copy.
#
# Next: [stragglers, in seconds](03_stragglers_in_seconds.py).
