"""Run gossip, A2CiD2 and DADAO on 30 drawn clusters, follow each piece of advice, and print
whether it helped.

python validation/advice.py

A run is healthy if it ends with less than half of its initial error, the workers' squared
distance to the optimum.
"""

import dataclasses
import warnings

import numpy as np

import decentral

WORKERS = 16
PROBLEM = decentral.problem.quadratic(n=WORKERS, d=5, structure="diagonal", dtype="float32")
MESSAGE_BYTES = 20


@dataclasses.dataclass(frozen=True)
class Run:
    """The arguments of one simulation."""

    method: str
    graph: str
    protocol: str
    cluster: decentral.Cluster
    stop_s: float = 300.0
    learning_rate: float = 0.02
    constants: str = "assumed"

    def outcome(self) -> tuple[float, list[str], list[str]]:
        """Return the final error over the initial one, the warnings and the notes."""
        method = {"kind": self.method}
        if self.method != "dadao":
            method |= {"optimizer": self.learning_rate, "rescale": "realized_rate"}
        options = {
            "cluster": self.cluster,
            "stop": self.stop_s,
            "constants": self.constants,
            "record": {"count": 20},
        }
        result = decentral.simulate(PROBLEM, self.graph, method, self.protocol, **options)
        errors = result.metrics["distance_to_optimum"][0]
        return errors[-5:].mean() / errors[0], list(result.warnings), result.info.get("notes", [])

    def remedies(self) -> dict[str, dict]:
        """Return the changes that follow each piece of advice, by its words."""
        links = decentral.Links(
            self.cluster.links.latency_s / 4, nic_bytes_per_s=4 * self.cluster.links.nic_bytes_per_s
        )
        return {
            "Rendezvous would mix": {"protocol": "rendezvous"},
            "Poisson would mix": {"protocol": "poisson"},
            "use Poisson()": {"protocol": "poisson"},
            "later": {"stop_s": 4 * self.stop_s},
            "smaller step size": {"learning_rate": self.learning_rate / 4},
            'constants="realized"': {"constants": "realized"},
            "faster links": {"cluster": dataclasses.replace(self.cluster, links=links)},
            "cluster.faults": {
                "cluster": dataclasses.replace(self.cluster, faults=decentral.Faults())
            },
        }


def drawn_runs(seed: int) -> list[Run]:
    """Return the three methods on one random cluster."""
    random = np.random.default_rng(seed)
    links = decentral.Links(
        10 ** random.uniform(-2, 1), nic_bytes_per_s=MESSAGE_BYTES / 10 ** random.uniform(-2, 1)
    )
    faults = [{}, {"loss": 0.1}, {"crash_every_s": 100.0, "down_s": 10.0}][seed % 3]
    compute = decentral.cluster.LogNormal(1.0, 0.3)
    cluster = decentral.Cluster(compute, links, speed_sigma=random.uniform(0, 0.6), faults=faults)
    graph = str(random.choice(["ring", "star", "grid", "exponential"]))
    protocol = ["poisson", "rendezvous"][seed % 2]
    protocols = {"gossip": protocol, "a2cid2": protocol, "dadao": "poisson"}
    return [Run(method, graph, protocol, cluster) for method, protocol in protocols.items()]


def main() -> None:
    warnings.simplefilter("ignore")
    healthy_runs_warn = []
    for seed in range(30):
        for run in drawn_runs(seed):
            error, messages, notes = run.outcome()
            if error < 0.5:
                healthy_runs_warn.append(bool(messages))
            print(
                f"{seed:2} {run.method} {run.graph} {run.protocol}: {error:.3g}",
                *messages,
                *notes,
                flush=True,
            )
            for words, changes in run.remedies().items():
                if any(words in text for text in (*messages, *notes)):
                    advised_error, _, _ = dataclasses.replace(run, **changes).outcome()
                    print(f"   {words}: {advised_error / error:.2g} times the error")
    print(f"{sum(healthy_runs_warn)} of {len(healthy_runs_warn)} healthy runs warn")


if __name__ == "__main__":
    main()
