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
# # An optical processing unit in a network of workers
#
# An optical processing unit (OPU) shines a laser on about a million micromirrors, passes the light
# through a scattering medium, and records it with a camera. This multiplies the binary pattern of
# the mirrors by a very large random matrix in a single camera frame. This notebook simulates an
# OPU, compares it with digital baselines, and uses its kind of projection in distributed training.
#
# **Nothing below was measured on a real OPU.** Frame rates and sizes are the manufacturer's
# published values, and the noise is a free parameter.

# %%
import os

import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
from sklearn.datasets import load_digits
from sklearn.linear_model import RidgeClassifierCV
from sklearn.model_selection import train_test_split
from sklearn.pipeline import make_pipeline

import decentral
from decentral import plotting, problem, topology
from decentral.cost import of_device
from decentral.optical import Camera, OpticalUnit
from decentral.optical.features import FourierFeatures, OpticalRandomFeatures
from decentral.workload.step.optical import (
    ProjectionHardware,
    RandomProjection,
    crossover,
    dense_cost,
    hadamard_cost,
    optical_cost,
)

smoke = "DECENTRAL_SMOKE" in os.environ  # The tests run a smaller version.
plt.rcParams.update(plotting.STYLE)

# %% [markdown]
# ## From a binary image to a speckle pattern
#
# The mirrors display a black-and-white digit x. The camera records the **speckle** pattern |H x|²,
# where H is a fixed complex random matrix. Different digits give different patterns, and the same
# digit gives the same pattern up to camera noise.

# %%
images, labels = load_digits(return_X_y=True)
unit = OpticalUnit(
    device_id=0, key=0, inputs=64, outputs=80 * 80, camera=Camera(bits=8, full_scale=5.0)
)
shown = [int(np.flatnonzero(labels == digit)[0]) for digit in (0, 1, 8)]
speckle = unit.intensity(jnp.asarray(images[shown] > 7))

figure, panels = plt.subplots(2, 3, figsize=(6.6, 4.6), layout="constrained")
for column, (image, intensity) in enumerate(zip(shown, speckle, strict=True)):
    panels[0, column].imshow(images[image].reshape(8, 8) > 7, cmap="gray")
    panels[1, column].imshow(np.asarray(intensity).reshape(80, 80), cmap="inferno")
for axes in panels.ravel():
    axes.set_axis_off()
panels[0, 0].set_title("Input (mirrors)")
panels[1, 0].set_title("Output (camera)")
plt.show()

# %% [markdown]
# ## Classification with optical random features
#
# A linear classifier on the speckle is a kernel method, and it approaches the exact kernel as the
# number of camera pixels grows. The baselines are a linear classifier on the raw images, and
# digital random Fourier features *of the same input bits*.

# %%
train, test, train_labels, validation_labels = train_test_split(
    images, labels, test_size=0.3, random_state=0, stratify=labels
)
sizes = (16, 64) if smoke else (32, 128, 512, 2048)


def accuracy(*steps):
    model = make_pipeline(*steps, RidgeClassifierCV([0.01, 0.1, 1.0]))
    return model.fit(train, train_labels).score(test, validation_labels)


scores = {
    "optical": [
        accuracy(OpticalRandomFeatures(m, encoder="thermometer", random_state=0)) for m in sizes
    ],
    "Fourier, same bits": [
        accuracy(FourierFeatures(m, encoder="thermometer", random_state=0)) for m in sizes
    ],
}
plain = accuracy()

figure, axes = plt.subplots(figsize=(6.0, 3.6), layout="constrained")
for (name, values), style in zip(
    scores.items(), ({"color": "#bd1f01"}, {"color": "#3f90da"}), strict=True
):
    axes.plot(sizes, [100 * value for value in values], marker="o", label=name, **style)
axes.axhline(100 * plain, color="#717581", linestyle="--", label="raw pixels")
axes.set_xscale("log", base=2)
axes.set(xlabel="number of features", ylabel="validation accuracy (%)")
axes.set_title("Digits (one split, one random matrix)")
axes.legend()
plt.show()

# %% [markdown]
# With enough features, the optical classifier beats the one on raw pixels, but not the one on
# Fourier features of the same bits. Any advantage of an OPU must therefore come from its speed.
#
# ## Speed compared with a GPU
#
# The result depends on the batch size, on whether the matrix is real or complex, and on the type of
# output. Here we use single vectors, a real matrix and intensity outputs. The baselines on an A100
# are a dense product and a Walsh-Hadamard transform, which gives the same kind of features in O(n
# log n) operations.

# %%
devices = ProjectionHardware(
    decentral.cluster.optical_unit("LightOn OPU Gen-2"),
    of_device(decentral.cluster.device("A100-SXM4-80GB"), 1, 1, 1e9),
)
square = np.geomspace(1e3, 9e5, 8 if smoke else 60).round()
task = RandomProjection(square, square, batch=1, mode="intensity", complex_rows=False)

figure, axes = plt.subplots(figsize=(6.8, 4.0), layout="constrained")
for name, cost, color in (
    ("OPU", optical_cost(task, devices), "#bd1f01"),
    ("A100, dense product", dense_cost(task, devices), "#3f90da"),
    ("A100, Walsh-Hadamard", hadamard_cost(task, devices), "#832db6"),
):
    seconds = np.where(np.broadcast_to(cost.possible, square.shape), cost.seconds, np.nan)
    axes.plot(square, 1e3 * seconds, label=name, color=color)
axes.set(
    xscale="log", yscale="log", xlabel="input and output dimension", ylabel="time per vector (ms)"
)
axes.set_title("Batch size 1, intensity outputs, real matrix (Gen-2 OPU)")
axes.legend()
plt.show()

# %%
one = RandomProjection(1, 1, batch=1, mode="intensity", complex_rows=False)
print(crossover(one, devices).summary)
print(crossover(one, devices, against="hadamard").summary)

# %% [markdown]
# The OPU is faster than the dense product for large single vectors, but slower than the transform
# at every size. Increase `batch` to see the crossover with the dense product move to larger sizes.
#
# ## Distributed training with direct feedback alignment
#
# *Direct feedback alignment* trains a network without backpropagation. Every layer receives a fixed
# random projection of the output error, which an OPU can compute. Eight workers on a ring train a
# digit classifier in three ways: with exact gradients, with random feedback matrices that all
# workers share, and with **no** feedback, so that only the last layer learns. The last run is the
# control that shows how much the random feedback contributes.

# %%
workers, gradients, seeds = (4, 40, 2) if smoke else (8, 1500, 3)
environment = problem.mlp(
    n=workers, hidden=(32, 32), activation="tanh", initialization="lecun_normal", scaling="range",
    validation_fraction=0.3, batch_size=16,
)  # fmt: skip
kinds = {
    "backpropagation": {"kind": "backprop"},
    "random feedback": {"kind": "dfa", "units": "shared"},
    "last layer only": {"kind": "shallow"},
}
trained = decentral.Comparison(
    [
        decentral.simulate(
            environment,
            topology.named("ring", n=workers),
            decentral.DPSGD(
                optimizer={"kind": "sgd", "learning_rate": 0.05, "momentum": 0.9}, feedback=feedback
            ),
            decentral.Rounds(),
            stop=decentral.StopAtGradients(gradients),
            record=decentral.Record(count=15),
            seeds=seeds,
            name=name,
            progress=True,
        )
        for name, feedback in kinds.items()
    ]
)
trained.plot(
    "validation_accuracy", against="gradients", title=f"Digits on a ring of {workers} workers"
)

# %% [markdown]
# Here, random feedback comes close to the accuracy of exact gradients, and far exceeds that of the
# last layer alone. This does not show that it is faster, and for models of this size it is not.
# `docs/optical.md` has the details and lists common misconceptions.
#
# A cluster can contain OPUs for which the workers queue. The cluster `"opu_rack"` has eight
# workers and one OPU.

# %%
plotting.network_figure("opu_rack")

# %% [markdown]
# The square is the OPU. It computes projections for the workers that are connected to it, one
# request at a time.
#
# Next: [a gallery of topologies](06_gallery_of_topologies.py).
