"""Check that a live run on a Dask cluster survives a killed process, a lost host and a cut link.

Usage: `python validation/live_hosts.py FAULT [PROTOCOL]`. The hosts are Linux network namespaces on
a bridge, so this needs root and iproute2. A run takes two minutes.
"""

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import psutil

import decentral
from decentral.cluster.compute import Gamma
from decentral.live import Processes, live, verify

N_WORKERS = 3
HEAD = "10.77.0.100"
SCHEDULER = f"tcp://{HEAD}:8786"
RUN_S = 80
CUT_S = 30
FAULTS = {
    "process": "the process of worker 1 is killed",
    "host": "the host of worker 1 disappears without closing its connections",
    "link": f"the host of worker 1 is disconnected for {CUT_S} s",
    "pair": "the hosts of workers 0 and 1 cannot reach each other, but still reach all others",
}
SGD = {"kind": "sgd", "learning_rate": 0.02}
PROTOCOLS = {
    "rendezvous": (decentral.A2CiD2(SGD), decentral.Rendezvous()),
    "mailbox": (decentral.ADPSGD(SGD), decentral.Mailbox()),
    "rounds": (decentral.DPSGD(SGD), decentral.Rounds()),
    "all_reduce": (decentral.SGD(SGD), decentral.AllReduce()),
}


def ip(command: str) -> str:
    """Run a command of iproute2, and return its output."""
    return subprocess.check_output(["ip", *command.split()], text=True).strip()


def kill_processes(host: str) -> None:
    """Kill all processes of a host."""
    for pid in ip(f"netns pids {host}").split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)


def start_dask(host: str, arguments: str) -> None:
    """Start a Dask command on a host."""
    command = [
        "ip",
        "netns",
        "exec",
        host,
        sys.executable,
        "-m",
        "dask",
        *arguments.split(),
        "--no-dashboard",
    ]
    subprocess.Popen(command, stderr=subprocess.DEVNULL)


@contextlib.contextmanager
def dask_cluster() -> Iterator[str]:
    """Create one host per worker and a head node with the scheduler, and yield the name
    of the head node.
    """
    head = f"decentral-{os.getpid()}"
    hosts = [f"{head}-{number}" for number in range(1, N_WORKERS + 1)]
    with contextlib.ExitStack() as cleanup:
        for host in (head, *hosts):
            ip(f"netns add {host}")
            cleanup.callback(ip, f"netns delete {host}")
            cleanup.callback(kill_processes, host)
            ip(f"-n {host} link set lo up")
        ip(f"-n {head} link add switch up type bridge")
        ip(f"-n {head} address add {HEAD}/24 dev switch")
        start_dask(head, f"scheduler --host {HEAD}")
        for number, host in enumerate(hosts, 1):
            ip(f"-n {head} link add port{number} type veth peer name eth0 netns {host}")
            ip(f"-n {head} link set port{number} master switch up")
            ip(f"-n {host} address add 10.77.0.{number}/24 dev eth0")
            ip(f"-n {host} link set eth0 up")
            start_dask(host, f"worker {SCHEDULER} --nthreads 1")
        yield head


def locate(worker: int, folder: Path) -> tuple[psutil.Process, str, str]:
    """Wait until a worker is running, and return its process and the name and
    number of its host.
    """
    while not (
        logs := [log for log in folder.rglob(f"{worker}_*.jsonl") if log.stat().st_size > 3000]
    ):
        time.sleep(0.2)
    for process in psutil.Process(os.getppid()).children(recursive=True):
        if any(file.path == str(logs[0]) for file in process.open_files()):
            host = ip(f"netns identify {process.pid}")
            return process, host, host.rpartition("-")[2]
    raise RuntimeError(f"No process has {logs[0]} open.")


def inject(fault: str, folder: Path) -> None:
    """Inject one of ``FAULTS`` a few seconds after the start of the run."""
    process, host, number = locate(1, folder)
    if fault == "process":
        process.kill()
    elif fault == "host":
        ip(f"link set port{number} nomaster")
        kill_processes(host)
    elif fault == "link":
        ip(f"link set port{number} nomaster")
        time.sleep(CUT_S)
        ip(f"link set port{number} master switch")
    else:
        _, _, other_number = locate(0, folder)
        ip(f"-n {host} route add blackhole 10.77.0.{other_number}")


def run(fault: str, protocol: str) -> None:
    """Run with a fault, and check that the run continues to its end and equals its replay."""
    with tempfile.TemporaryDirectory() as folder:
        threading.Thread(target=inject, args=(fault, Path(folder)), daemon=True).start()
        result = live(
            decentral.problem.quadratic(n=N_WORKERS, d=4, noise=0.5, dtype="float32"),
            decentral.topology.named("ring", n=N_WORKERS),
            *PROTOCOLS[protocol],
            decentral.Cluster(Gamma(0.2, 9.0), decentral.Links(latency_s=0.02)),
            stop=RUN_S,
            processes=Processes(f"dask:{SCHEDULER}", listen=HEAD, folder=folder),
        )
    event, worker = result.trace.applied
    bins = (range(N_WORKERS + 1), range(0, RUN_S + 1, 10))
    gradients = np.histogram2d(worker, result.trace.time_s[event], bins)[0].astype(int)
    print(f"{protocol}: {FAULTS[fault]}.\nGradients of each worker per 10 s:\n{gradients}")
    verification = verify(result)
    print(verification.runs[0])
    assert verification
    assert np.count_nonzero(gradients[:, -3:].sum(axis=1)) >= N_WORKERS - 1


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("fault", choices=FAULTS)
    parser.add_argument("protocol", choices=PROTOCOLS, nargs="?", default="rendezvous")
    parser.add_argument("--on-head", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.on_head:
        run(options.fault, options.protocol)
    else:
        with dask_cluster() as head:
            sys.exit(
                subprocess.call(
                    ["ip", "netns", "exec", head, sys.executable, *sys.argv, "--on-head"]
                )
            )
