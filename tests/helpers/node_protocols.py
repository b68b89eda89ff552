"""User-defined protocols that are tested both in simulations and in live runs."""

import dataclasses

import decentral as d
from decentral import topology
from decentral.protocol import Requirements, StepCosts

RING = topology.named("ring", n=4)
SGD = {"kind": "sgd", "learning_rate": 0.05}


def protocol_of(**handlers):
    """Return a protocol whose workers have these handlers."""
    return type("Custom", (d.NodeProtocol,), {"Worker": type("Worker", (d.Node,), handlers)})()


def trace_of(protocol, cluster=None, graph=RING, stop_s=10.0, seed=0, **requirements):
    environment = protocol.environment(
        graph,
        Requirements(patterns=("push",), **requirements),
        cluster,
        StepCosts(message_bytes=500),
    )
    return protocol.timeline(environment, d.StopAtTime(stop_s), seed)


def times_of(trace, op, worker):
    code = [each.name for each in trace.ops].index(op)
    return trace.time_s[(trace.op == code) & (trace.operands[:, 0] == worker)].tolist()


@dataclasses.dataclass(frozen=True)
class Pull(d.NodeProtocol):
    """Request a neighbor's model, and ask another neighbor if there is no reply in time."""

    timeout_s: float = 1.0

    class Worker(d.Node):
        def on_start(self):
            self.attempt = 0
            self.ctx.compute()
            self.on_timer(None)

        def on_timer(self, tag):
            self.attempt += 1
            self.ctx.send(
                self.ctx.random.choice(self.ctx.neighbors),
                {"attempt": (self.attempt,)},
                model=False,
            )
            self.timer = self.ctx.set_timer(self.protocol.timeout_s)

        def on_message(self, message):
            if not message.has_model:
                self.ctx.send(message.sender, message.tag)
            elif message.tag["attempt"] != (self.attempt,):
                self.ctx.discard(message)
            else:
                self.ctx.apply(message)
                self.timer.cancel()
                self.timer = self.ctx.set_timer(self.protocol.timeout_s / 4)


@dataclasses.dataclass(frozen=True)
class RandomPartner(d.PairwiseProtocol):
    """After each gradient, a worker starts an exchange with a random neighbor."""

    overlap: bool = False

    class Worker(d.Node):
        def on_gradient_done(self):
            if self.ctx.neighbors:
                partner = self.ctx.random.choice(self.ctx.neighbors)
                self.ctx.exchange(partner, overlap=self.protocol.overlap)
            self.ctx.compute()
