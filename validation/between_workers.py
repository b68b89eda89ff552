"""Published measurements of communication between workers, predicted by the simulator.

Each row becomes an algorithm, a protocol and a cluster, which :func:`decentral.cost.price`
simulates. Rows of TCP throughput use the simulator's link model directly. The rows are those of
``published.json`` and ``measured_rows.json``.

Only communication is predicted. The compute time is an input, which comes from the row, from other
rows of its source (``SMALL_MODEL_S``, ``BAGUA_ASYNC_IMAGES_PER_S``) or, for ResNet-50, from the
cost model. The only fitted constants are those of :class:`WideArea`. Rows with
``"verified": false`` are never fitted to, and are scored in a regime of their own.
"""

from __future__ import annotations

import json
import math
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import scipy
from published import FIT_SCALE, Measurement, MissingField, device_of, read

from decentral.cluster import Cluster, Constant, LinkModel, Links, NodeLinks
from decentral.cluster.traffic.transport import LinkTable
from decentral.cost import price
from decentral.workload.models import ResNet
from decentral.workload.step.layout import Layout
from decentral.workload.step.machine import CEILING_FRACTION, WIRE_FRACTION, of_device
from decentral.workload.step.model import step

Row = Mapping[str, Any]
GBIT = 1e9 / 8
"""The number of bytes in a gigabit."""
BACKWARD_SHARE = 2 / 3
"""The share of a step that is the backward pass, during which DDP reduces its buckets."""
SOCKET_BYTES_PER_S = 25 * GBIT
"""The highest rate at which NCCL sends from one node over TCP.

Zhang et al. (https://arxiv.org/abs/2006.10103) found no gain above it, according to a
secondary source.
"""
PCIE_BYTES_PER_S = 0.8 * 16e9
"""The achieved rate of PCIe 3.0 x16, over which a DGX-1 copies a message to its host
and back (derived).
"""
VM_GBPS = {"aws": 5.0, "gc": 7.0, "azure": 16.0}
"""Each cloud provider's limit on the egress of one virtual machine, in Gb/s.

Other providers are assumed to have Google's.

The values are from Skyplane, NSDI 2023 (not checked against the paper).
"""
MATCHMAKING_S = 5.0
"""The least time that Hivemind waits for a group to form, according to the notes of its rows."""
IMAGENET_IMAGES = 1_281_167
BAGUA_BATCH, BAGUA_ASYNC_IMAGES_PER_S = 32, 28_950 / 128
"""The batch of one device in BAGUA's benchmark (not checked against the paper), and its images/s
when it never waits.

The throughput is the mean of BAGUA's two Async rows.
"""
SMALL_MODEL_S = {
    "A100": (0.0415, 0.0, 1.94e-5),
    "A40": (0.0, 0.029, 27e-6),
    "T4": (0.0, 0.055, 160e-6),
}
"""The minimum, the fixed and the per-token seconds of a step of Wang et al.'s
Transformer-base, by device.

They are derived from the paper's one-peer bars, because a roofline does not predict eager kernels
on matrices of width 512.
"""


class WideArea(NamedTuple):
    """The fitted properties of wide-area networks. The defaults are the priors of the fit.

    Attributes:
        cloud_window_bytes: The TCP window between cloud machines. The prior is half of Linux's
            largest default receive buffer.
        public_window_share: The window over the public Internet as a share of that, because losses
            keep it from opening.
        host_s_per_byte: Host seconds for each byte that a worker sends, in libraries that average
            on the CPU (Hivemind, torchft with gloo). The prior is an order of magnitude.
    """

    cloud_window_bytes: float = 3 * 2**20
    public_window_share: float = 1.0
    host_s_per_byte: float = 1e-8

    def window_bytes(self, network: object) -> float:
        """Return the TCP window of the network that a row describes."""
        public = re.search("(?i)public|campus|on-prem", str(network))
        return self.cloud_window_bytes * (self.public_window_share if public else 1.0)


PRIOR_WIDTHS = WideArea(0.3, 1.0, 2.0)
"""The standard deviations of the logarithms of the priors."""


@dataclass(frozen=True, kw_only=True)
class Simulated(Measurement):
    """A measurement that the simulator predicts.

    Attributes:
        simulate: Returns the prediction for given wide-area constants.
        method: The kind of algorithm that was measured, or None for a measurement of
            the network alone.
        wide_area: The constants to predict with. None selects those that are fitted to all sources.
    """

    cluster: Any = None
    simulate: Callable[[WideArea], float] = field(compare=False)
    method: str | None = None
    wide_area: WideArea | None = None

    def predict(self, constants: object = None) -> float:
        """Return the simulated value of the published quantity.

        The constants of a worker's own step have no effect.
        """
        return self.simulate(self.wide_area or fit_wide_area())


@cache
def measured_rows() -> tuple[dict[str, Any], ...]:
    """Return the rows of ``measured_rows.json``."""
    return tuple(
        json.loads(Path(__file__).with_name("measured_rows.json").read_text("utf-8"))["rows"]
    )


def read_row(row: Row) -> list[Measurement] | str:
    """Return the measurements of a row of ``published.json`` or ``measured_rows.json``, or a
    description of what it lacks.
    """
    return read(row, _READERS)


@cache
def fit_wide_area(without: str | None = None) -> WideArea:
    """Fit the wide-area constants to the verified rows of ``measured_rows.json``.

    Every source has the same weight, and the constants are pulled toward their priors. The windows
    are fitted to TCP throughput, and then the host cost to training rounds.

    Args:
        without: The beginning of the name of a source that is left out.
    """
    cases = []
    for row in measured_rows():
        if row["verified"] and not (without and row["source"]["paper"].startswith(without)):
            cases += _READERS[row["regime"]](row)
    cases = [case for case in cases if case.regime == "wide area"]
    transfers = [case for case in cases if case.method is None]
    rounds = [case for case in cases if case.method is not None]
    windows = _fit(
        WideArea(),
        ("cloud_window_bytes", "public_window_share"),
        transfers,
        lambda constants: np.array([case.simulate(constants) for case in transfers]),
    )
    # The time of a round is linear in the host cost, so two simulations of each row suffice.
    free_s, prior_s = (
        np.array([case.simulate(windows._replace(host_s_per_byte=cost)) for case in rounds])
        for cost in (0.0, windows.host_s_per_byte)
    )
    coefficient = (prior_s - free_s) / windows.host_s_per_byte
    return _fit(
        windows,
        ("host_s_per_byte",),
        rounds,
        lambda new: free_s + coefficient * new.host_s_per_byte,
    )


def _fit(
    prior: WideArea,
    names: Sequence[str],
    cases: Sequence[Simulated],
    predict: Callable[[WideArea], np.ndarray],
) -> WideArea:
    """Return ``prior`` with the named constants fitted, by the same loss as the constants of
    a worker's step.
    """
    sources = [case.source for case in cases]
    weights = np.array([sources.count(source) ** -0.5 for source in sources])
    published = np.array([case.published for case in cases])

    def constants(z: np.ndarray) -> WideArea:
        factors = np.exp(z * [getattr(PRIOR_WIDTHS, name) for name in names])
        return prior._replace(
            **{name: getattr(prior, name) * f for name, f in zip(names, factors, strict=True)}
        )

    def residuals(z: np.ndarray) -> np.ndarray:
        return np.concatenate([weights * np.log(predict(constants(z)) / published) / FIT_SCALE, z])

    return constants(
        scipy.optimize.least_squares(residuals, np.zeros(len(names)), loss="soft_l1", ftol=1e-4).x
    )


def _case(
    row: Row,
    regime: str,
    quantity: str,
    published: float,
    simulate: Callable[[WideArea], float],
    method: str | None,
) -> list[Simulated]:
    regime = "unverified" if row.get("verified") is False else regime
    name, source = row["id"], row["source"]["paper"]
    return [
        Simulated(
            name, source, regime, quantity, float(published), simulate=simulate, method=method
        )
    ]


def _step_s(
    method: str,
    links: LinkModel,
    compute_s: float,
    n: int,
    parameters: float,
    bits: int,
    **algorithm: Any,
) -> float:
    """Return the simulated seconds of one step of an entry of ``METHODS``."""
    return _cached_step_s(method, links, compute_s, n, parameters, bits, tuple(algorithm.items()))


@cache
def _cached_step_s(
    method: str,
    links: LinkModel,
    compute_s: float,
    n: int,
    parameters: float,
    bits: int,
    options: tuple,
) -> float:
    kind, protocol, graph = METHODS[method]
    cluster, algorithm = Cluster(Constant(compute_s), links), {"kind": kind, **dict(options)}
    return price(
        algorithm,
        cluster,
        protocol,
        graph and {"kind": graph},
        workers=n,
        parameters=parameters,
        message_bits=bits,
    ).step_s


_ONE_PEER = {"kind": "rounds", "mixing": "one_peer_exponential"}
# The measured programs used a plain ring, also where another schedule would have been faster.
_RING = {"kind": "all_reduce", "collective": "ring"}
_RING_ROUNDS = {"kind": "rounds", "collective": "ring"}
METHODS: dict[str, tuple[str, dict[str, Any] | None, Any]] = {
    "ddp": ("sgd", _RING | {"overlap": BACKWARD_SHARE}, None),
    "overlapped all-reduce": ("sgd", _RING | {"overlap": 1.0}, None),
    "blocking all-reduce": ("sgd", _RING, None),
    "local_sgd": ("local_sgd", _RING_ROUNDS, None),
    "diloco": ("diloco", _RING_ROUNDS, None),
    "sgp": ("sgp", _ONE_PEER | {"directed": True}, "complete"),
    "overlapped sgp": ("sgp", _ONE_PEER | {"directed": True, "overlap": True}, "complete"),
    "overlapped one-peer": ("dpsgd", _ONE_PEER | {"overlap": True}, "complete"),
    "ring": ("dpsgd", {"kind": "rounds"}, "ring"),
    "all to all": ("dpsgd", {"kind": "rounds"}, "complete"),
    "adpsgd": ("adpsgd", {"kind": "rendezvous"}, None),
}
"""The kind of algorithm, the protocol and the graph of each simulated method.

None selects the default of ``price``.
"""


def _nic_bytes_per_s(hardware: Row) -> float:
    """Return the payload rate of a node's NICs."""
    if hardware.get("inter_Gbps_per_node") is None:
        raise MissingField("the bandwidth between nodes")
    rate = hardware["inter_Gbps_per_node"] * GBIT
    return WIRE_FRACTION * (
        min(rate, SOCKET_BYTES_PER_S) if "TCP" in str(hardware.get("network")) else rate
    )


# -- low communication and wide area ---------------------------------------------------------------


def _local_steps(row: Row) -> list[Simulated]:
    """Read a row of local SGD, DiLoCo or Hivemind, with the reader that suits its
    measured quantity.
    """
    measured = row["measured"]
    if "hivemind" in str(row["parallelism"].get("algorithm")).lower():
        return _hivemind(row)
    if measured.get("compute_ms_per_step") is None:
        raise MissingField("the compute time of a step")
    return _share_of_compute(row) if "compute_utilisation" in measured else _torchft(row)


def _share_of_compute(row: Row) -> list[Simulated]:
    """Read a row of training with NCCL over shaped links. All methods send float32."""
    method = {"ddp": "ddp", "localsgd": "local_sgd", "diloco": "diloco"}[
        row["parallelism"]["algorithm"]
    ]
    local_steps, compute_s = (
        row["batch"].get("local_steps_H") or 1,
        row["measured"]["compute_ms_per_step"] / 1e3,
    )
    links, options = (
        Links(nic_bytes_per_s=_nic_bytes_per_s(row["hardware"])),
        {"local_steps": local_steps},
    )
    size = row["hardware"]["count"], row["model"]["params"], 32
    # This source recorded 180 steps, which contain a single exchange if H = 128.
    counted = (
        180 // local_steps * local_steps / 180
        if "diloco-measured" in row["source"]["paper"]
        else 1.0
    )

    def simulate(_: WideArea) -> float:
        step_s = _step_s(method, links, compute_s, *size, **({} if method == "ddp" else options))
        return compute_s / (compute_s + counted * (step_s - compute_s))

    published = row["measured"]["compute_utilisation"]
    return _case(row, "low communication", "share of compute", published, simulate, method)


def _wide_area_links(row: Row, constants: WideArea, **host: float) -> Links:
    """Return links that all have the row's largest round-trip time, because the slowest
    link ends a round.
    """
    hardware = row["hardware"]
    stated = re.search(r"([\d.]+) ?ms", str(hardware.get("network")))
    rtt_ms = hardware.get("largest_rtt_ms") or (stated and float(stated[1]))
    if not rtt_ms:
        raise MissingField("the round-trip time")
    return Links(
        latency_s=rtt_ms / 2e3,
        nic_bytes_per_s=WIRE_FRACTION * GBIT * (hardware.get("inter_Gbps_per_node") or math.inf),
        tcp_window_bytes=constants.window_bytes((hardware.get("network"), hardware.get("sites"))),
        tcp_streams=row["parallelism"].get("streams") or 1,
        **host,  # type: ignore[arg-type]
    )


def _message_bits(row: Row) -> int:
    """Return the bits of a sent value, which is the last precision that the row names."""
    named = re.findall(r"(?:fp|bf|int)(\d+)", str(row.get("precision")))
    if not named:
        raise MissingField("the precision of messages")
    return int(named[-1])


def _torchft(row: Row) -> list[Simulated]:
    """Read a row of whole DiLoCo rounds, whose all-reduce runs on the CPU."""
    local_steps, compute_s = (
        row["batch"].get("local_steps_H") or 1,
        row["measured"]["compute_ms_per_step"] / 1e3,
    )
    size = row["hardware"]["count"], row["model"]["params"], _message_bits(row)

    def simulate(constants: WideArea) -> float:
        links = _wide_area_links(row, constants, host_s_per_byte=constants.host_s_per_byte)
        return local_steps * _step_s("diloco", links, compute_s, *size, local_steps=local_steps)

    return _case(
        row, "wide area", "seconds of a round", row["measured"]["round_s"], simulate, "diloco"
    )


def _hivemind(row: Row) -> list[Simulated]:
    """Read a row of Hivemind, in whose all-reduce every peer sends 1/n of the model to every
    other peer and gets it back.
    """
    n, compute_s = row["hardware"]["count"], row["measured"].get("compute_s") or 1.0
    size = n, 2 * row["model"]["params"] / n, _message_bits(row)

    def simulate(constants: WideArea) -> float:
        # The host costs of concurrent messages overlap in the simulator, but one host processes
        # all n - 1 in turn.
        host = {
            "host_s_per_byte": (n - 1) * constants.host_s_per_byte,
            "host_s_per_message": MATCHMAKING_S,
        }
        return (
            _step_s("all to all", _wide_area_links(row, constants, **host), compute_s, *size)
            - compute_s
        )

    published = row["measured"]["communication_s"]
    return _case(row, "wide area", "seconds of communication", published, simulate, "hivemind")


def _ring_all_reduce(row: Row) -> list[Simulated]:
    """Read a row of one ring all-reduce between sites."""
    if "seconds" not in row["measured"]:
        raise MissingField("the time of an all-reduce")
    size = row["hardware"]["count"], row["measured"]["payload_bytes"], 8

    def simulate(constants: WideArea) -> float:
        return _step_s("blocking all-reduce", _wide_area_links(row, constants), 1.0, *size) - 1.0

    return _case(row, "wide area", "seconds", row["measured"]["seconds"], simulate, "all-reduce")


def _tcp(row: Row) -> list[Simulated]:
    """Read a row of the throughput between two machines."""
    network = row["network"]
    sender = str(network.get("source") or network.get("path")).lower()
    limit = next((gbps for name, gbps in VM_GBPS.items() if sender.startswith(name)), VM_GBPS["gc"])

    def simulate(constants: WideArea) -> float:
        links = Links(
            latency_s=network["rtt_ms"] / 2e3,
            nic_bytes_per_s=(network.get("vm_cap_Gbps") or limit) * GBIT,
            tcp_window_bytes=constants.window_bytes(network),
            tcp_streams=network.get("streams") or 1,
        )
        return 1e9 / float(
            LinkTable.between(links, np.array([0]), np.array([1]), GBIT, 0).transmission_ns[0]
        )

    return _case(row, "wide area", "Gb/s", row["measured"]["Gbps"], simulate, None)


# -- gossip ----------------------------------------------------------------------------------------


def _gossip(row: Row) -> list[Simulated]:
    """Read a row of a paper on gossip, with the reader that suits its measured quantity."""
    measured = row["measured"]
    if measured.get("images_per_s") is not None:
        return _bagua(row)
    if measured.get("hours") or measured.get("hours_90_epochs_SGP"):
        return _imagenet(row)
    if measured.get("iteration_ms") is not None:
        return _transformer(row)
    raise MissingField("the time of an iteration and of its compute")


def _known_method(row: Row, methods: Mapping[str, Any]) -> Any:
    name = str(row["parallelism"].get("algorithm"))
    if name not in methods:
        raise MissingField(f"one of the algorithms {', '.join(methods)}")
    return methods[name]


_BAGUA = {
    **dict.fromkeys(
        ("DDP", "Horovod", "AllReduce", "BytePS"), ("data parallel over TCP", "ddp", "ddp", 32)
    ),
    **dict.fromkeys(("ByteGrad", "QAdam"), ("data parallel over TCP", "ddp", "ddp", 8)),
    "Decentralized": ("gossip", "overlapped all-reduce", "ddp", 32),
    "LowPrecDecentralized": ("gossip", "ring", "dpsgd", 8),
}
"""The regime, the simulated method, the kind of algorithm and the bits of each of BAGUA's bars.

By default, "Decentralized" averages the weights of all workers, starting with the forward pass, and
"LowPrecDecentralized" exchanges with two neighbors after the optimizer's step
(BaguaSys/bagua@0374fba, algorithms/decentralized.py). That the figure used the defaults is
inferred. BytePS's servers move as many bytes as an all-reduce.
"""


def _bagua(row: Row) -> list[Simulated]:
    """Read a row of BAGUA. The devices of a node average first, so each node is one worker."""
    if row["parallelism"].get("algorithm") == "Async":
        raise MissingField(
            "an independent value to predict (this row provides the compute time of the others)"
        )
    hardware, (regime, method, kind, bits) = row["hardware"], _known_method(row, _BAGUA)
    links, compute_s = (
        Links(nic_bytes_per_s=_nic_bytes_per_s(hardware)),
        BAGUA_BATCH / BAGUA_ASYNC_IMAGES_PER_S,
    )
    size = hardware["count"] // hardware["gpus_per_node"], row["model"]["params"], bits

    def simulate(_: WideArea) -> float:
        return BAGUA_BATCH * hardware["count"] / _step_s(method, links, compute_s, *size)

    return _case(row, regime, "samples/s", row["measured"]["images_per_s"], simulate, kind)


_IMAGENET = {
    "SGP": ("sgp", "sgp"),
    "SGP vs AR-SGD": ("sgp", "sgp"),
    "1-OSGP": ("overlapped sgp", "sgp"),
    "D-PSGD": ("ring", "dpsgd"),
    "AD-PSGD": ("adpsgd", "adpsgd"),
    "AR-SGD": ("blocking all-reduce", "ddp"),
}
"""The simulated method and the kind of algorithm of Assran et al.'s runs.

Their job script runs SGP with ``--overlap False``.
"""


def _imagenet(row: Row, message_s: float | None = None) -> list[Simulated]:
    """Read a row of Assran et al. Each node is one worker, whose messages pass through the
    memory of its host.

    ``message_s`` is the calibrated time of one message with their transport, which all-reduces by
    recursive doubling.
    """
    hardware, device, (method, kind) = (
        row["hardware"],
        device_of(row),
        _known_method(row, _IMAGENET),
    )
    batch, epochs = row["batch"]["global_samples"], row["batch"].get("epochs") or 90
    machine, peak = of_device(device, 1, 1, math.inf, precision="fp16"), device.peaks["fp32"]
    machine = replace(machine, peak_flops=peak, ceiling_flops=CEILING_FRACTION * peak)
    local = batch // hardware["count"]
    compute_s = float(
        step(ResNet(50), Layout(global_batch=local, micro_batch=local), machine).total_s
    )
    links = Links(nic_bytes_per_s=_nic_bytes_per_s(hardware), host_s_per_byte=2 / PCIE_BYTES_PER_S)
    size = hardware["count"] // hardware["gpus_per_node"], row["model"]["params"], 32

    if message_s is not None:
        links = Links(nic_bytes_per_s=4 * row["model"]["params"] / message_s)

    def simulate(_: WideArea) -> float:
        if message_s is not None and kind == "ddp":
            step_s = compute_s + math.log2(size[0]) * message_s
        else:
            step_s = _step_s(method, links, compute_s, *size)
        return step_s * epochs * IMAGENET_IMAGES / batch / 3600

    published = row["measured"].get("hours") or row["measured"]["hours_90_epochs_SGP"]
    return _case(row, "gossip", "hours", published, simulate, kind)


def transport_section(rows: Iterable[Row]) -> list[str]:
    """Return the report's section on the runs of Assran et al., with and without a calibration
    of their transport.
    """
    groups = defaultdict(list)
    for row in rows:
        if "Assran" in row["source"]["paper"]:
            groups[
                row["parallelism"]["algorithm"]
                if row.get("verified") is False
                else "SGP, the verified row"
            ].append(row)
    all_reduces = groups["AR-SGD"]
    doublings = [math.log2(row["hardware"]["count"]) for row in all_reduces]
    steps_s = [
        3600 * row["measured"]["hours"] * row["batch"]["global_samples"] / 90 / IMAGENET_IMAGES
        for row in all_reduces
    ]
    message_s = float(np.polyfit(doublings, steps_s, 1)[0])
    gbit_per_s = 4 * all_reduces[0]["model"]["params"] / message_s / GBIT

    def mean_error(group: list[Row], message_s: float | None) -> float:
        cases = [case for row in group for case in _imagenet(row, message_s)]
        return 100 * np.mean([abs(math.log(case.predict() / case.published)) for case in cases])

    return [
        "## The transport of Assran et al.",
        "",
        (
            "Most of the error on these runs comes from their transport. Their first commit "
            "(33c362c) uses the `tcp`"
        ),
        (
            "backend of PyTorch 0.5, which sends through host memory and all-reduces by recursive "
            "doubling. Each doubling of the"
        ),
        (
            f"nodes then adds one message. Their steps grow by {message_s:.2f} s per "
            "doubling, so a message"
        ),
        (
            f"moved at {gbit_per_s:.1f} of 10 Gb/s. The last column uses that rate. It is a "
            "calibration after the fact, from"
        ),
        (
            "the unverified rows of AR-SGD, so all other means on this page keep the "
            "uncalibrated rows."
        ),
        "Their AD-PSGD also waits for a process that averages on the CPU, which is not modeled.",
        "",
        "| method | rows | mean error, % | calibrated, % |",
        "|---|---:|---:|---:|",
        *(
            f"| {name} | {len(group)} | {mean_error(group, None):.1f} | "
            f"{mean_error(group, message_s):.1f} |"
            for name, group in groups.items()
        ),
        "",
    ]


_TRANSFORMER = {
    "AllReduce": ("ddp", "ddp"),
    "SGP_Exp": ("overlapped sgp", "sgp"),
    "Decent_Exp": ("overlapped one-peer", "dpsgd"),
    "Decent_AER": ("overlapped all-reduce", "alternating_ring"),
}
"""The simulated method and the kind of algorithm of Wang et al.'s bars.

Their SGP is assumed to overlap, because a blocking exchange would take longer on the wire
than the bars allow.
"""


def _transformer(row: Row) -> list[Simulated]:
    """Read a row of Wang et al. Each device is a worker, and those of a node share its NIC."""
    hardware, device, (method, kind) = (
        row["hardware"],
        device_of(row),
        _known_method(row, _TRANSFORMER),
    )
    n, node_size = hardware["count"], hardware["gpus_per_node"]
    times = next(
        (times for name, times in SMALL_MODEL_S.items() if device.name.startswith(name)), None
    )
    if times is None:
        raise MissingField(
            "the compute time of the small model, which is known only "
            f"on {', '.join(SMALL_MODEL_S)}"
        )
    compute_s = max(times[0], times[1] + times[2] * row["batch"]["global_tokens"] / n)
    machine = of_device(
        device, n, node_size, math.inf, precision="bf16" if "bf16" in device.peaks else "fp16"
    )
    links = NodeLinks(
        node_size,
        nic_bytes_per_s=_nic_bytes_per_s(hardware),
        port_bytes_per_s=float(machine.scaleup_bytes_per_s),
    )
    steps = 1
    if kind == "alternating_ring":
        # Every second step, the devices of two nodes all-reduce while they keep computing. The
        # all-reduce within a node in the other steps does not use the NIC
        # (WangZesen/Decent-DP, topo.py).
        n, steps = min(n, 2 * node_size), 2
    size = n, row["model"]["params"], 32

    def simulate(_: WideArea) -> float:
        return _step_s(method, links, steps * compute_s, *size) / steps

    return _case(
        row,
        "gossip",
        "seconds of an iteration",
        row["measured"]["iteration_ms"] / 1e3,
        simulate,
        kind,
    )


def _pipeline(row: Row) -> list[Simulated]:
    """Read the step of one flushed pipeline.

    If its time on a fast network is known, that sets the devices' efficiency.
    """
    shape = {key: row["model"][key] for key in ("layers", "hidden", "heads", "ffn", "vocab")}
    parallelism = row["parallelism"]
    layout = {
        "pp": parallelism["pp"],
        "schedule": parallelism["schedule"],
        "micro_batch": row["batch"]["micro"],
        "recompute": "none",
        "forward_fraction": parallelism["activation_bits"] / 16,
        "backward_fraction": parallelism["activation_bits"] / 16,
    }

    def step_s(network: Row, **hardware: float) -> float:
        cluster = {
            "model": shape | {"sequence": row["model"]["seq"], "tied": False},
            "hardware": {"device": row["hardware"]["gpu"], **hardware},
            "links": {
                "node_size": 1,
                "nic_bytes_per_s": network["inter_Gbps_per_node"] * GBIT,
                "inter_latency_s": network["largest_rtt_ms"] / 2e3,
            },
            "parallelism": layout,
            "devices": parallelism["pp"],
            "workers": 1,
            "batch": row["batch"]["global_seqs"],
        }
        return price("all_reduce", cluster).step_s

    @cache
    def predicted_s() -> float:
        unshaped = row["measured"].get("unshaped")
        if unshaped is None:
            return step_s(row["hardware"])
        efficiency = 0.04
        for _ in range(4):
            # The step is nearly inversely proportional to the efficiency, so this
            # converges quickly.
            efficiency *= step_s(unshaped, efficiency=efficiency) / unshaped["step_s"]
        return step_s(row["hardware"], efficiency=efficiency)

    return _case(
        row,
        "slow pipelines",
        "seconds of a step",
        row["measured"]["step_s"],
        lambda _: predicted_s(),
        "all_reduce",
    )


_READERS: dict[str, Callable[[Row], list[Simulated]]] = {
    "decentralized": _local_steps,
    "decentralized-gossip": _gossip,
    "pipeline": _pipeline,
    "tcp": _tcp,
    "wan-all-reduce": _ring_all_reduce,
}
"""The reader of each ``regime`` of a row."""
