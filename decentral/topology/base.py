"""Undirected communication graphs with an exchange rate on each edge, and their spectral constants.

The conventions are those of the DADAO and A2CiD2 authors' code. The edge e = (i, j) has lambda_e
exchanges per unit time, and::

    Lambda = sum_e lambda_e (e_i - e_j)(e_i - e_j)^T,
    chi_1 = 1 / lambda_2(Lambda),
    chi_2 = 1/2 max_e (e_i - e_j)^T Lambda^+ (e_i - e_j)   over the edges in use (lambda_e > 0).

Both constants are inversely proportional to the rates. ``chi_1`` and ``chi_2`` refer to the actual
rates of a topology. By default, these are uniform over the edges (an edge of multiplicity 2 counts
twice) and sum to n/2, which is one exchange per worker and unit time, as in A2CiD2. ``chi_1_unit``
and ``chi_2_unit`` refer to a total rate of 1, as in DADAO. The argument ``rates`` of
:meth:`Topology.from_graph` selects other distributions over the edges.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Hashable, Mapping
from functools import cached_property
from typing import Any

import networkx as nx
import numpy as np
import scipy.sparse as sp

from decentral._internal.config.kinds import function_of
from decentral.errors import Conflict, InvalidInput, check_choice, check_integer, check_number
from decentral.topology import spectra
from decentral.topology.graphs import TOPOLOGIES, check_edge_count
from decentral.topology.nodes import (
    Workers,
    edge_values,
    in_worker_order,
    listed_order,
    network_of,
    of_family,
    read_graph,
    require_connected,
    require_neighbors,
)
from decentral.topology.rates import RATES, RateRule, edge_shares

MAX_ARRAY_EDGES = 100_000_000


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Topology(Workers):
    """A connected undirected graph of n workers, with a rate of exchanges on each edge.

    Most users create one with :func:`~decentral.topology.named` or :meth:`from_graph` instead of
    calling the constructor.

    Args:
        name: The name shown in tables and stored in files.
        n: The number of workers. It may be 1, for a baseline without communication. Spectral
            constants such as the spectral gap are then undefined.
        edges: The pairs of workers ``(i, j)`` with ``i < j``, as integers of shape ``(E, 2)``. They
            must be in lexicographic order and without duplicates.
        edge_rates: The expected number of exchanges per unit time on each of the E edges, shape
            ``(E,)``. An edge of rate 0 stays in ``edges``, but it is never used and affects neither
            the spectral constants nor the mixing matrices.
        labels: The user's name for each worker, or an empty tuple if the workers are simply 0, 1,
            and so on. Tables, charts and messages show the labels.
        network: The networkx graph or the cluster file from which the topology comes, or None. A
            run adds its speeds, devices, latencies and bandwidths to the cluster.
        rates_are_optimal: Whether the edge rates were optimized for fast gossip. :meth:`from_graph`
            sets this flag if it is called with ``rates="optimal"``. The flag matters if the rates
            need more bandwidth than the cluster has. The protocol :class:`~decentral.Poisson` then
            optimizes them again within the bandwidth limits.
        has_own_rates: Whether a run uses the edge rates as they are, unless its protocol is given
            a rate. With False, they are only proportions, and the algorithm chooses their total.
        listed_order: The position of each worker in ``list(graph)``, if its nodes were sorted.

    Raises:
        InvalidInput: The edges do not have the format above, a rate is negative or not finite, or
            the edges of positive rate do not connect all workers.

    Example:
        This is a path of three workers whose second edge is used twice as often as the first:

        >>> from decentral import Topology
        >>> path = Topology("path", n=3, edges=[(0, 1), (1, 2)], edge_rates=[0.5, 1.0])
        >>> path.degrees.tolist(), path.total_rate
        ([1, 2, 1], 1.5)
        >>> round(path.chi_1, 3), round(path.chi_2, 3)
        (1.577, 1.0)
    """

    name: str
    n: int
    edges: np.ndarray
    edge_rates: np.ndarray
    labels: tuple[Hashable, ...] = ()
    network: nx.Graph | Mapping | str | None = None
    rates_are_optimal: bool = False
    has_own_rates: bool = True
    listed_order: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        self._check_and_freeze("edges")
        try:
            rates = np.array(self.edge_rates, dtype=np.float64)
        except (TypeError, ValueError):
            raise InvalidInput(
                "edge_rates", self.edge_rates, "a list with one number per edge"
            ) from None
        if rates.shape != (len(self.edges),):
            message = (
                f"The array has shape {rates.shape}, but the graph has {len(self.edges)} edges. "
                f"Give one rate per edge, in an array of shape ({len(self.edges)},)."
            )
            raise Conflict("edge_rates", message, rates.shape)
        invalid = np.flatnonzero(~(np.isfinite(rates) & (rates >= 0)))
        if len(invalid):
            where = (
                f"Edge {invalid[0]} = {tuple(self.edges[invalid[0]].tolist())} is the first with "
                "an invalid rate."
            )
            raise InvalidInput(
                "edge_rates", float(rates[invalid[0]]), "finite rates of at least 0", where
            )
        rates.setflags(write=False)
        object.__setattr__(self, "edge_rates", rates)
        advice = "Edges of rate 0 are ignored. Give more edges a positive rate."
        require_connected("edge_rates", self.n, self.edges_in_use, advice, self.labels)

    def __repr__(self) -> str:
        return (
            f"<Topology {self.name}: {self.n} workers, {len(self.edges)} edges, "
            f"rate {self.rate:.4g}>"
        )

    @classmethod
    def from_graph(
        cls,
        graph: nx.Graph,
        name: str | None = None,
        rate: float | None = None,
        *,
        rates: RateRule | None = None,
    ) -> Topology:
        """Create a topology from an undirected networkx graph.

        Numbered nodes, such as ``3`` or ``"3"``, become workers in the order of their values. Other
        nodes, which may be any hashable objects, keep the order of ``list(graph)``. Unless they
        are simply 0, 1, and so on, the nodes become the workers' names (``labels``).

        The following attributes of the graph are used:

        - The edge attribute ``multiplicity`` makes an edge count several times, as parallel edges
          do. ``weight`` is ignored.
        - Attributes such as ``speed``, ``latency_s`` and ``bandwidth_bytes_per_s`` describe the
          cluster (see docs/clusters.md).
        - The edge attribute ``rate`` gives the exchanges per unit time on that edge. All edges
          must have it, or none.

        Args:
            graph: A connected undirected graph without self-loops.
            name: The name of the topology. The default is the name of the graph, or
                ``"graph"`` if it has none.
            rate: The mean number of gossip exchanges per worker and unit time. The total
                rate is ``n * rate / 2``, because each exchange involves two workers. If the
                edges have their own ``rate`` attributes, passing this argument rescales
                them to that total. Without either, a run takes the rate of its algorithm.
            rates: The rule that divides the total rate among the edges. By default, the edges' own
                ``rate`` attributes are used, or ``"uniform"`` if they have none.

                - ``"uniform"`` gives all edges the same rate.
                - ``"degree"`` makes the rate proportional to ``1/d_i + 1/d_j``, where d are the
                  degrees. Every worker then starts exchanges at the same rate, with a uniformly
                  random neighbor (Boyd, Ghosh, Prabhakar and Shah 2006, "Randomized gossip
                  algorithms"; not checked against the paper). On a regular graph, this
                  equals ``"uniform"``.
                - ``"optimal"`` minimizes ``sqrt(chi_1 * chi_2)``, the time scale of accelerated
                  gossip (see :attr:`chi_1` and :attr:`chi_2`). A warning is issued unless the
                  result is provably within 2% of the minimum. It is usually within 0.5%. Repeated
                  edges count once. The limits are 512 workers and 20,000 edges. The search takes
                  seconds for 64 workers and minutes for 256, and is cached within a process.
                  See :mod:`decentral.topology.rates`.

        Returns:
            The topology.

        Raises:
            InvalidInput: The graph is directed, empty or disconnected, has self-loops, or is too
                large for ``"optimal"``. The error is also raised for an invalid multiplicity, rate
                or value of ``rates``.

        Example:
            >>> import networkx
            >>> from decentral import Topology
            >>> graph = networkx.Graph([("Paris", "Oslo"), ("Oslo", "Seoul")])
            >>> topology = Topology.from_graph(graph, name="cities")
            >>> topology
            <Topology cities: 3 workers, 2 edges, rate 1>
            >>> topology.labels, topology.edge_rates.tolist()
            (('Paris', 'Oslo', 'Seoul'), [0.75, 0.75])
        """
        if not isinstance(graph, nx.Graph) or graph.is_directed():
            advice = (
                "Convert a directed graph with graph.to_undirected(), or pass it "
                "to DirectedTopology.from_graph."
            )
            raise InvalidInput(
                "graph", type(graph).__name__, "an undirected networkx graph", advice
            )
        graph = in_worker_order(graph)
        nodes, labels, ends = read_graph(graph)
        n = len(nodes)
        total_rate = _total_rate(n, rate)
        # Encoding each edge i < j as i * n + j sorts the edges and merges parallel ones.
        edge_keys, edge_index = np.unique(
            ends.min(axis=1) * n + ends.max(axis=1), return_inverse=True
        )
        edges = np.stack([edge_keys // n, edge_keys % n], axis=1)
        # Unless a rule is named, the edges' attribute "rate" takes precedence over
        # their multiplicities.
        edge_weights = own_rates = edge_values(graph, "rate")
        if own_rates is None or rates is not None:
            edge_weights = [count for *_, count in graph.edges(data="multiplicity", default=1)]
            for count in set(edge_weights):
                check_number("multiplicity", count, 0, math.inf)
        if own_rates is not None and rate is None:
            total_rate = own_rates.sum()
        shares = np.bincount(edge_index, edge_weights, len(edge_keys))
        advice = (
            "Add edges. For a random graph, raise the degree, the probability or the radius, or "
            "use another seed."
        )
        require_connected("graph", n, edges[shares > 0], advice, nodes)
        shares = edge_shares(rates or "uniform", n, edges, shares)
        if n > 1:
            shares = shares * (total_rate / shares.sum())
        return cls(
            name or graph.name or "graph",
            n,
            edges,
            shares,
            labels,
            network_of(graph),
            listed_order=listed_order(graph),
            rates_are_optimal=rates == "optimal",
            has_own_rates=rate is not None or own_rates is not None,
        )

    def with_edge_rates(self, edge_rates: np.ndarray) -> Topology:
        """Return a copy of the topology with other exchange rates on its edges.

        Args:
            edge_rates: The exchanges per unit time on each edge, in the order of
                ``edges``, shape ``(E,)``.

        Raises:
            InvalidInput: The shape is wrong, a rate is negative or not finite, or the edges of
                positive rate do not connect all workers.
        """
        return dataclasses.replace(
            self, edge_rates=edge_rates, rates_are_optimal=False, has_own_rates=True
        )

    def with_total_rate(self, total_rate: float) -> Topology:
        """Return a copy whose edge rates sum to ``total_rate`` exchanges per unit time."""
        if self.n == 1:  # A single worker has no edges.
            return self
        total_rate = check_number("total_rate", total_rate, 0, math.inf, above=True)
        scaled = dataclasses.replace(
            self, edge_rates=self.edge_rates * (total_rate / self.total_rate), has_own_rates=True
        )
        scaled.__dict__["_origin"] = self._origin
        return scaled

    @cached_property
    def _origin(self) -> Topology:
        """The topology whose rates were scaled to give this one, and whose spectra it reuses."""
        return self

    # -- rates and Laplacian -----------------------------------------------------------------------

    @cached_property
    def total_rate(self) -> float:
        """The expected exchanges per unit time in the graph, the sum of ``edge_rates``.

        It equals half the trace of the rate-weighted Laplacian.
        """
        return float(self.edge_rates.sum())

    @property
    def rate(self) -> float:
        """The mean exchanges per worker and unit time, which is ``2 * total_rate / n``."""
        return 2 * self.total_rate / self.n

    @cached_property
    def edges_in_use(self) -> np.ndarray:
        """The edges with a positive rate, as pairs of workers of shape ``(edges, 2)``."""
        used = self.edge_rates > 0
        return self.edges if used.all() else self.edges[used]

    @cached_property
    def degrees(self) -> np.ndarray:
        """The number of neighbors of each worker, shape ``(n,)``.

        Edges with an exchange rate of 0 are ignored, and a repeated edge counts once.
        """
        return np.bincount(self.edges_in_use.ravel(), minlength=self.n)

    @cached_property
    def laplacian(self) -> sp.csr_matrix:
        """The sparse ``(n, n)`` graph Laplacian, with the exchange rates as edge weights."""
        return spectra.weighted_laplacian(self.n, self.edges, self.edge_rates)

    @cached_property
    def has_uniform_rates(self) -> bool:
        """Whether all edges have the same rate."""
        return self.n == 1 or bool(np.ptp(self.edge_rates) <= 1e-12 * self.edge_rates[0])

    @cached_property
    def _complete(self) -> bool:
        return len(self.edges_in_use) == self.n * (self.n - 1) // 2

    # -- constants ---------------------------------------------------------------------------------

    @cached_property
    def chi_1(self) -> float:
        """The inverse of the smallest positive eigenvalue of :attr:`laplacian`.

        It is the time scale on which randomized gossip reaches consensus, and is measured
        in units of time.

        For up to 1,500 workers, it is computed with a dense eigensolver. Larger graphs use the
        Lanczos method, with a relative accuracy of 1e-8.

        Raises:
            InvalidInput: The topology has a single worker, for which the constant is undefined.
        """
        require_neighbors(self.n, "chi_1")
        if self._origin is not self:
            return self._origin.chi_1 * (self._origin.total_rate / self.total_rate)
        if self._complete and self.has_uniform_rates:
            # The closed form avoids a matrix with 5e7 edges at n = 10,000.
            return 1 / (self.n * float(self.edge_rates[0]))
        return 1 / spectra.second_eigenvalue(self.laplacian)

    @cached_property
    def _resistances(self) -> spectra.Resistances:
        """The effective resistances of the edges, and the largest one in use."""
        require_neighbors(self.n, "chi_2")
        if self._origin is not self:
            # This topology is a copy of _origin with scaled rates, so it reuses that result.
            unscaled = self._origin._resistances
            factor = self._origin.total_rate / self.total_rate
            return unscaled._replace(
                values=unscaled.values * factor, largest=unscaled.largest * factor
            )
        if len(self.edges) == self.n - 1:  # In a tree, an edge is the only path between its ends.
            values = 1 / self.edge_rates
        elif self.has_uniform_rates and spectra.is_edge_transitive(self.n, self.edges):
            # By Foster's theorem, sum_e lambda_e R_e = n - 1, and here all terms are equal.
            values = np.broadcast_to((self.n - 1) / self.total_rate, len(self.edges))
        elif self.n <= spectra.EXACT_RESISTANCES_MAX_N:
            values = spectra.exact_resistances(self.laplacian, self.edges)
        else:
            return spectra.estimated_resistances(self.laplacian, self.edges, self.edge_rates)
        return spectra.Resistances(values, float(values[self.edge_rates > 0].max()))

    def effective_resistances(self) -> np.ndarray:
        """Return the effective resistance of each of ``edges``, with rates as conductances.

        For the edge (i, j), it is ``(e_i - e_j)^T Lambda^+ (e_i - e_j)``, where ``e_i`` is the i-th
        unit vector and ``Lambda^+`` is the pseudo-inverse of the rate-weighted Laplacian. The
        values are in units of time. For large graphs they can be estimates, in which case
        ``chi_2_exact`` is False.
        """
        return np.array(self._resistances.values)

    @cached_property
    def chi_2(self) -> float:
        """Half the largest effective resistance of an edge of positive rate, in units of time.

        The graph is viewed as an electrical circuit whose conductances are the exchange rates of
        the edges. The convergence time of the accelerated gossip algorithms DADAO and A2CiD2
        depends on this constant and on ``chi_1``, the inverse of the Laplacian's smallest
        positive eigenvalue.

        The value is exact in these cases:

        - The graph has at most 5,000 workers.
        - The graph is a tree.
        - The graph is a ring, a complete graph, a hypercube or a square torus, and all edges
          have the same rate.

        Otherwise, the value is estimated with random projections (see
        ``spectra.estimated_resistances``). The estimate never exceeds the true value. With
        probability 0.99, its relative error is at most ``chi_2_error``.
        """
        return self._resistances.largest / 2

    @property
    def chi_2_exact(self) -> bool:
        """Whether the graph constant ``chi_2`` is computed exactly.

        On large graphs, it may only be estimated.

        ``chi_2`` is half the largest effective resistance of an edge.
        """
        return self.chi_2_error == 0

    @property
    def chi_2_error(self) -> float:
        """A bound on the relative error of ``chi_2``, which is estimated on large graphs.

        With probability 0.99, the true value is at most ``chi_2 * (1 + chi_2_error)``. The bound is
        0.0 if ``chi_2`` is exact.
        """
        return self._resistances.relative_error

    @property
    def chi_1_unit(self) -> float:
        """The value of ``chi_1`` if the edge rates sum to 1, as in the DADAO paper.

        ``chi_1`` is the inverse of the Laplacian's smallest positive eigenvalue. The scaled value
        equals ``chi_1 * total_rate``.
        """
        return self.chi_1 * self.total_rate

    @property
    def chi_2_unit(self) -> float:
        """The value of ``chi_2`` if the edge rates sum to 1, as in the DADAO paper.

        ``chi_2`` is half the largest effective resistance of an edge. The scaled value equals
        ``chi_2 * total_rate``, and is at least ``(n - 1) / 2`` for n workers.
        """
        return self.chi_2 * self.total_rate

    @property
    def dadao_rate(self) -> float:
        """The total number of exchanges per unit time that DADAO prescribes for this graph.

        DADAO requires ``chi_1 * chi_2 <= 1/2``. Here, ``chi_1`` is the inverse of the Laplacian's
        smallest positive eigenvalue, and ``chi_2`` is half the largest effective resistance. Both
        constants shrink when all edge rates are scaled up. ``dadao_rate`` is the smallest total
        rate that meets the requirement.

        It equals ``sqrt(2 * chi_1_unit * chi_2_unit)``, where ``chi_1_unit`` and ``chi_2_unit`` are
        the two constants at a total rate of 1.
        """
        return math.sqrt(2 * self.chi_1_unit * self.chi_2_unit)

    # -- mixing matrices ---------------------------------------------------------------------------

    def metropolis(self) -> sp.csr_matrix:
        """Return the sparse ``(n, n)`` mixing matrix with Metropolis-Hastings weights.

        Each edge of positive rate has the weight ``W_ij = 1 / (1 + max(d_i, d_j))``, where d are
        the ``degrees``, regardless of its rate. The diagonal makes each row sum to 1, so the matrix
        is symmetric and doubly stochastic (Xiao, Boyd and Kim 2007). The formula is checked against
        a third-party implementation,
        https://github.com/OPT4SMART/disropt (``metropolis_hastings``).
        """
        return spectra.metropolis(self.n, self.edges_in_use)

    @cached_property
    def spectral_gap(self) -> float:
        """The spectral gap of the Metropolis mixing matrix W, which :meth:`metropolis` returns.

        It is ``1 - max_{k >= 2} |lambda_k|``, where ``lambda_k`` are the eigenvalues of W in
        descending order.
        """
        require_neighbors(self.n, "spectral gap")
        if self._complete:
            return 1.0
        mixing = self.metropolis()
        if self.n <= spectra.DENSE_EIGENVALUES_MAX_N:
            return float(1 - np.abs(np.linalg.eigvalsh(mixing.toarray())[:-1]).max())
        # I - W has the eigenvalues 1 - lambda_k.
        # The result is the smaller of 1 - lambda_2 and 1 + lambda_n.
        laplacian = sp.csr_matrix(sp.identity(self.n) - mixing)
        gap = spectra.second_eigenvalue(laplacian)
        # By Gershgorin's theorem, 1 + lambda_n >= 2 min_i W_ii, which often saves
        # computing lambda_n.
        if gap <= 2 * mixing.diagonal().min():
            return gap
        return min(gap, 2 - spectra.largest_eigenvalue(laplacian))

    # -- export ------------------------------------------------------------------------------------

    def to_networkx(self) -> nx.Graph:
        """Return the topology as a ``networkx.Graph``, from which :meth:`from_graph` recreates it.

        The nodes are the labels of the workers (or 0 to n-1). The edge attribute ``rate`` holds the
        exchanges per unit time. If the topology leaves the total rate to the algorithm, the
        attribute ``multiplicity`` holds the proportions instead. The attributes of ``network`` are
        kept if it has the same nodes and edges.
        """
        graph = nx.Graph(name=self.name)
        nodes = self.labels or range(self.n)
        graph.add_nodes_from(nodes)
        key, values = "rate", self.edge_rates
        if not self.has_own_rates:
            key, values = "multiplicity", values / values.min(where=values > 0, initial=math.inf)
        for (i, j), value in zip(self.edges.tolist(), values.tolist(), strict=True):
            graph.add_edge(nodes[i], nodes[j], **{key: value})
        network = self.network
        # Otherwise, the network's nodes and edges do not correspond to these one by one.
        if (
            isinstance(network, nx.Graph)
            and list(network) == list(graph)
            and network.size() == graph.size()
        ):
            return nx.compose(nx.Graph(network), graph)
        return graph

    def summary(self) -> dict[str, Any]:
        """Return the size, degrees and spectral constants as a JSON-serializable dict.

        Returns:
            A dict with the following keys.

            - ``name``, ``n``, ``rate`` and ``total_rate`` hold the attributes of these names.
            - ``edges`` holds the number of edges, and ``degree_min`` and ``degree_max`` hold the
              range of the degrees.
            - ``chi_1``, ``chi_2``, ``chi_2_exact``, ``chi_2_relative_error`` (which is
              :attr:`chi_2_error`), ``chi_1_unit``, ``chi_2_unit``, ``dadao_rate`` and
              ``spectral_gap`` hold the spectral constants. They are None for a single worker.
            - ``labels`` is present only if the workers have labels.
        """
        constants = (
            "chi_1",
            "chi_2",
            "chi_2_exact",
            "chi_2_error",
            "chi_1_unit",
            "chi_2_unit",
            "dadao_rate",
            "spectral_gap",
        )
        values = {name: None if self.n == 1 else getattr(self, name) for name in constants}
        return {
            "name": self.name,
            "n": int(self.n),
            "edges": len(self.edges),
            "rate": self.rate,
            "total_rate": self.total_rate,
            **{name.replace("_error", "_relative_error"): value for name, value in values.items()},
            "degree_min": int(self.degrees.min()),
            "degree_max": int(self.degrees.max()),
        } | self._label_summary()


def _total_rate(n: int, rate: float | None) -> float:
    return (
        n
        * check_number("topology.rate", 1.0 if rate is None else rate, 0, math.inf, above=True)
        / 2
    )


def named(
    kind: str,
    *,
    n: int,
    rate: float | None = None,
    rates: RateRule = "uniform",
    **arguments: object,
) -> Topology:
    """Create a topology from the name of a graph family, such as ``"ring"``.

    Args:
        kind: The name of the family, which is a key of ``TOPOLOGIES``.
        n: The number of workers. With 1, every kind gives a single worker without neighbors.
        rate: The mean number of gossip exchanges per worker and unit time. By default, a run takes
            the rate of its algorithm, and the graph's constants refer to a rate of 1.
        rates: The rule that divides the exchanges among the edges, which is ``"uniform"``,
            ``"degree"`` or ``"optimal"``. See :meth:`Topology.from_graph`.
        **arguments: Further arguments of the family's function, such as ``degree``
            of :func:`random_regular`.

    Returns:
        The topology, with ``kind`` as its name.

    Raises:
        InvalidInput: The kind or an argument is unknown or invalid, or the resulting graph
            is disconnected.

    Example:
        >>> import decentral
        >>> ring = decentral.topology.named("ring", n=16)
        >>> ring
        <Topology ring: 16 workers, 16 edges, rate 1>
        >>> round(ring.chi_1, 2), round(ring.spectral_gap, 3)
        (13.14, 0.051)
        >>> decentral.topology.named("torus", n=16, rows=4, rate=2.0)
        <Topology torus: 16 workers, 32 edges, rate 2>
    """
    build = function_of("topology", TOPOLOGIES, kind, {"n": n} | arguments, also=("rates",))
    n = check_integer("topology.n", n, 1)
    if kind != "complete" or n == 1:
        graph = nx.empty_graph(1) if n == 1 else of_family(build(n, **arguments))
        return Topology.from_graph(graph, kind, rate, rates=None if rates == "uniform" else rates)
    # The complete graph bypasses networkx. At n = 10,000, its 5e7 edges take 1.2 GB as arrays, but
    # 10 GB as a networkx graph.
    check_choice("topology.rates", rates, RATES)  # By symmetry, every choice gives uniform rates.
    check_edge_count("complete", n, n * (n - 1) / 2, MAX_ARRAY_EDGES, bytes_per_edge=24)
    edges = np.stack(np.triu_indices(n, k=1), axis=1)
    edge_rate = 2 * _total_rate(n, rate) / n / (n - 1)
    return Topology(
        kind,
        n,
        edges,
        np.full(len(edges), edge_rate),
        rates_are_optimal=rates == "optimal",
        has_own_rates=rate is not None,
    )
