"""Optimizers: recipes for optax, learning-rate schedules, µP and learned optimizers."""

from decentral.optimizer.base import Optimizer
from decentral.optimizer.catalog import optimizers
from decentral.optimizer.schedules import LearningRateSchedule

__all__ = ["LearningRateSchedule", "Optimizer", "optimizers"]
