"""Sphinx extension that limits the API pages to the methods that a user calls or overrides.

A built-in algorithm, protocol, link model or compute model shows only its constructor. A class that
``SHOWN`` lists shows the methods and properties that are named there. Any other class shows all of
its own, except those that a documented base class already describes.
"""

from __future__ import annotations

import inspect
from functools import cache, cached_property

from reference import documented, entries
from sphinx.application import Sphinx
from sphinx.util import logging

from decentral import algorithm, cluster, protocol

logger = logging.getLogger(__name__)

SHOWN = {
    # Algorithms and optimizers.
    "Cuts": "",
    "Feedback": "signal projection gradients cotangent alignment",
    "LearningRateSchedule": "unit",
    "Optimizer": "parametrization with_learning_rate with_meta_parameters transformation descend "
    "eval_params reset",
    # Problems.
    "Dataset": "read",
    "FiniteSum": "optimum",
    "Model": "initial_params initial_state gradient evaluate operations stages",
    "ModelProblem": "batch layouts stages n_parameters gradient_flops operations evaluate_model",
    "Operations": "",
    "Problem": "from_loss from_torch from_flax from_equinox proximal refresh shard_sizes "
    "samples_of_workers samples_per_gradient samples_per_epoch initial stochastic_gradient "
    "gradient value_and_gradient loss full_gradient has_dual dual_gradient evaluate worker_weights "
    "mean weighted_optimum optimal_value",
    "Role": "",
    "Stages": "forward activations grouped balanced",
    # Protocols and traces.
    "Environment": "neighbors delayed server_site optical_units on_return exchanges_per_s chi_1 "
    "chi_2 undirected gossip_spectrum dadao_rate",
    "Op": "is_group is_reduction is_mark communicates reads changes",
    "Record": "",
    "Requirements": "choose",
    "StepCosts": "",
    "Trace": "actual_time_s horizon_s names from_arrays validate counts gradients_of_events "
    "messages_of_events gradients_of_workers piece total_workers of_seed seed_of_event hash hashes "
    "progress up_to realized_rates realized_topology save load",
    # Clusters.
    "Cluster": "nodes faster speed_of gradient_s gradient_rate",
    "ClusterSpec": "total_devices worker_counts cluster graph topology",
    "ComputeModel": "draw with_mean",
    "Device": "peak_flops",
    "Devices": "",
    "Faults": "outages",
    "LinkModel": "n_sites site_of placed for_workers base nic_rates nic_of port_rate "
    "latency_and_capacity",
    "OpticalUnit": "rows field mean intensity linear apply adjoint verdict",
    "Prices": "",
    # Costs.
    "Constants": "",
    "CostReport": "prices parts_s data table notes",
    "Estimate": "step_s samples_per_s tokens_per_s mfu hfu mfu_in conventions shares",
    "ResNet": "parameters layers projection forward_flops",
    "Transformer": "parameters trainable_parameters active_parameters forward_flops "
    "gradient_flops tokens_per_sample projection stages",
    "WorkerStep": "steps_s estimate step_s tokens flops performance",
    # The rest.
    "InvalidInput": "",
    "Processes": "",
}
"""The public methods and properties of the classes that also have internal ones."""

_REGISTRIES = (algorithm.ALGORITHMS, protocol.PROTOCOLS, cluster.LINKS, cluster.COMPUTE)
_METHOD_TYPES = (property, cached_property, classmethod, staticmethod)


def is_shown(cls: type, name: str) -> bool:
    """Return whether the page of a class shows one of the methods that the class defines."""
    if name in getattr(cls, "__abstractmethods__", ()):
        return True
    if cls.__name__ in SHOWN:
        return name in SHOWN[cls.__name__].split()
    if any(cls in registry.values() for registry in _REGISTRIES):
        return False
    return not any(name in vars(base) for base in cls.__mro__[1:] if id(base) in documented())


@cache
def hidden_methods() -> set[int]:
    """Return the ``id`` of each function and property that the pages omit."""
    classes = {one.object.__name__: one.object for one in entries() if inspect.isclass(one.object)}
    for class_name, names in SHOWN.items():
        for name in set(names.split()) - vars(classes[class_name]).keys():
            logger.warning("SHOWN lists %s.%s, which does not exist", class_name, name)
    return {
        id(_unbound(member))
        for cls in classes.values()
        for name, member in vars(cls).items()
        if inspect.isfunction(member) or isinstance(member, _METHOD_TYPES)
        if not is_shown(cls, name)
    }


def _unbound(member: object) -> object:
    return getattr(member, "__func__", member)


def skip_internal_methods(
    app: Sphinx, what: str, name: str, member: object, skip: bool, options
) -> bool | None:
    return True if id(_unbound(member)) in hidden_methods() else None


def setup(app: Sphinx) -> dict:
    app.connect("autodoc-skip-member", skip_internal_methods)
    return {"parallel_read_safe": True, "parallel_write_safe": True}
