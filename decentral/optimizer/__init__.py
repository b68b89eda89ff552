"""Optimizers: recipes for optax, learning-rate schedules, µP and learned optimizers."""

from decentral.optimizer.base import Optimizer, as_optimizer
from decentral.optimizer.catalog import optimizers
from decentral.optimizer.schedules import SCHEDULES, LearningRateSchedule

__all__ = ["SCHEDULES", "LearningRateSchedule", "Optimizer", "as_optimizer", "optimizers"]
