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
# # A first run
#
# Sixteen workers train one model without a central server. Each has its own data and its own copy of the model, and computes
# gradients at its own pace. From time to time, two neighbors communicate and average their copies. This is *gossip* SGD. This
# notebook runs it, explains the results, and compares it with a faster method on the same sequence of events.
#
# Everything runs on this machine. All times below are simulated seconds, that is, the time that a real cluster would take.

# %%
import os

import decentral
from decentral import plotting, problem, topology

smoke = "DECENTRAL_SMOKE" in os.environ  # Tests use a smaller size.
workers, seconds, seeds = (4, 10.0, 2) if smoke else (16, 250.0, 5)

# %% [markdown]
# ## The communication graph and the problem
#
# The workers form a **ring**, in which each communicates only with its two neighbors. Information needs many exchanges to reach
# the opposite side, so a ring mixes slowly and makes the differences between methods easy to see.

# %%
ring = topology.named("ring", n=workers)
plotting.topology_figure(ring)

# %% [markdown]
# The task is to classify 1,797 images of handwritten digits with a linear model. `partition="label"` sorts the images by label
# before splitting them among the workers. The data are therefore non-IID: **each worker has only one or two of the ten
# digits**, and could not learn all ten classes alone.

# %%
digits = problem.digits(n=workers, partition="label", batch_size=8, dtype="float32")

# %% [markdown]
# ## Gossip
#
# `simulate` runs the training. On average, each worker computes one gradient and makes one exchange with a neighbor per second,
# at times drawn from Poisson clocks. `seeds=5` runs five independent repetitions with different event times and minibatches,
# from which the confidence intervals are computed.

# %%
record = decentral.Record(count=50)
gossip = decentral.simulate(
    digits,
    ring,
    decentral.Gossip(optimizer={"kind": "sgd", "learning_rate": 0.1}),
    stop=seconds,
    seeds=seeds,
    record=record,
    progress=True,
)
gossip

# %% [markdown]
# In a notebook, a result is displayed as a table of the final metrics (the mean over seeds ± the half-width of the 95%
# confidence interval), a collapsible section with details of the run, and an overview figure.
#
# Start with the last panel. The thick line is the accuracy of the *average* of all models, and the thin line is that of the
# **worst worker**. The averaged model becomes accurate quickly, but no worker holds it. Each worker has its own copy, and the
# middle panel shows the consensus distance, which measures how much the copies differ. The workers' own accuracy is therefore
# what matters in practice.
#
# ## Compare two methods on the same events
#
# A2CiD2 keeps a second copy of the parameters on every worker. This copy acts as a momentum that spreads information through
# the graph faster, without any additional communication. The event times depend only on the seeds and not on the method, so
# both runs see **the same exchanges and the same minibatches**, and any difference is due to the method.

# %%
a2cid2 = decentral.simulate(
    digits,
    ring,
    decentral.A2CiD2(optimizer={"kind": "sgd", "learning_rate": 0.1}),
    stop=seconds,
    seeds=seeds,
    record=record,
    progress=True,
)
assert a2cid2.trace.hash == gossip.trace.hash  # The events are identical.
both = decentral.Comparison([gossip, a2cid2])
both

# %% [markdown]
# A bold value is significantly better than every other value in its column: the 95% confidence interval of the difference,
# paired over seeds, excludes zero.
#
# ## Plot a metric and measure the time to a target
#
# The next plot shows the consensus distance against the number of bytes sent.

# %%
both.plot("consensus_distance", against="bytes", title="Consensus at equal communication")

# %% [markdown]
# `time_to_target` returns the time at which the worst worker reaches 80% validation accuracy, for each seed.

# %%
for result in both:
    when = result.time_to_target("validation_accuracy_worst", 0.8, direction="above")
    print(f"{result.name:7s} {[f'{t:.0f} s' for t in when]}  (inf: not within {seconds:.0f} s)")

# %% [markdown]
# ## Analyze the results with pandas
#
# `to_dataframe()` returns all metrics, with one row per algorithm, seed and evaluation point (`record`).

# %%
table = both.to_dataframe()
final = table[table.record == table.record.max()]
final.groupby("algorithm")[
    ["validation_accuracy", "validation_accuracy_worst", "consensus_distance"]
].mean().round(3)

# %% [markdown]
# The command below runs this comparison on a cluster with unequal speeds and link latencies. It writes a folder with the
# spec, versions, metrics, events and plot.
#
# ```
# decentral run quickstart
# ```
#
# Next: [write your own algorithm](02_write_your_own_algorithm.py).
