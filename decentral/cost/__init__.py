"""Estimates of the step time, memory, energy and price of training on a real cluster.

Use :func:`compare_methods` for the table of ``decentral cost``, and :func:`price` for one method. Both simulate
the events that a run would execute. :func:`estimate` gives one synchronous step in closed form.
"""

from decentral.cost.pricing import Price, price
from decentral.cost.report import CostReport, compare_methods
from decentral.workload.config import model_from
from decentral.workload.models import LatentAttention, Measured, MoE, ResNet, Transformer
from decentral.workload.step.estimate import Estimate, estimate
from decentral.workload.step.kernels import Constants
from decentral.workload.step.layout import Layout
from decentral.workload.step.machine import Machine, of_device
from decentral.workload.step.memory import Memory, memory
from decentral.workload.step.method import MethodCosts
from decentral.workload.step.mfu import CONVENTIONS, flops_per_token
from decentral.workload.step.model import Step
from decentral.workload.step.search import search
from decentral.workload.step.worker import Performance, WorkerStep

__all__ = [
    "CONVENTIONS",
    "Constants",
    "CostReport",
    "Estimate",
    "LatentAttention",
    "Layout",
    "Machine",
    "Measured",
    "Memory",
    "MethodCosts",
    "MoE",
    "Performance",
    "Price",
    "ResNet",
    "Step",
    "Transformer",
    "WorkerStep",
    "compare_methods",
    "estimate",
    "flops_per_token",
    "memory",
    "model_from",
    "of_device",
    "price",
    "search",
]
