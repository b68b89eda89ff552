"""When things happen: random tapes, compute times, links, faults, and clusters made of these. No JAX here."""

from decentral.timing.cluster import CLUSTERS, Cluster, cluster_from
from decentral.timing.compute import COMPUTE, ComputeModel
from decentral.timing.faults import Faults
from decentral.timing.links import LINKS, LinkModel, Links, NodeLinks, TableLinks
from decentral.timing.random_streams import PoissonClocks, Purpose, poisson_ticks, uniforms

__all__ = [
    "CLUSTERS",
    "COMPUTE",
    "LINKS",
    "Cluster",
    "ComputeModel",
    "Faults",
    "LinkModel",
    "Links",
    "NodeLinks",
    "PoissonClocks",
    "Purpose",
    "TableLinks",
    "cluster_from",
    "poisson_ticks",
    "uniforms",
]
