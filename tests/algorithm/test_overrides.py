"""A method that a user overrides takes effect, or the run is rejected."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import decentral
from decentral import ACCO, DFA, PETRA, SGD, AllReduce, Federated, MomentumLookAhead, Pipeline
from decentral.algorithm import ALGORITHMS, StageAlgorithm, WithOptimizer
from decentral.protocol import Requirements
from tests.helpers.errors import raises_invalid

pytestmark = pytest.mark.slow
BOWL = decentral.problem.quadratic(n=4, d=8, heterogeneity=1.0)
CLUSTER = decentral.Cluster(links={"bandwidth_bytes_per_s": 100.0}, speeds=(1.0, 0.7))
DEVICES = {"file": "a40_25gbe", "model": "125m"}


def simulate(algorithm, protocol=None, **options):
    problem = BOWL
    if isinstance(algorithm, StageAlgorithm):
        problem = decentral.problem.mlp(4, hidden=(4, 4, 4), data="clusters", batch_size=4)
    options = {"cluster": CLUSTER, "stop": 12.0, "record": decentral.Record(count=1)} | options
    return decentral.simulate(problem, "complete", algorithm, protocol, **options)


def subclass(parent, **methods):
    return decentral.pytree(type("Mine", (parent,), methods | {"__module__": __name__}))


def unused(self, state, *arguments):
    return state


def half_precision(self, state, local, key):
    return jax.tree.map(lambda x: x.astype(jnp.float16), state.x), state


@pytest.mark.parametrize(
    ("parent", "method", "remedy"),
    [
        (SGD, "decode", "DiLoCo"),
        (SGD, "receive", "DiLoCo"),
        (SGD, "reduce", "update"),
        (SGD, "serve", "update"),
        (SGD, "after_average", "update"),
        (ACCO, "update", "reduce"),
        (decentral.LocalSGD, "reduce", "receive"),
        (decentral.ADPSGD, "after_average", "receive"),
        (decentral.FedBuff, "after_average", "serve"),
        (ALGORITHMS["continuized"], "update", "message"),
        (PETRA, "update", "descend"),
        (PETRA, "query_point", "forward"),
        (PETRA, "feedback_update", "backward"),
        (DFA, "backward", "feedback_update"),
    ],
)
def test_an_override_that_no_pattern_calls_is_rejected(parent, method, remedy):
    arguments = () if parent is ALGORITHMS["continuized"] else (0.05,)
    with raises_invalid("algorithm", method, remedy):
        simulate(subclass(parent, **{method: unused})(*arguments), cluster=None)


@pytest.mark.parametrize(
    ("parent", "protocol"), [(SGD, None), (SGD, decentral.Server()), (ACCO, None)]
)
def test_a_message_of_a_global_model_is_rejected(parent, protocol):
    method = subclass(parent, message=half_precision)(0.05)
    with raises_invalid("algorithm", "message", "DiLoCo"):
        simulate(method, protocol)
    with raises_invalid("algorithm", "message", "DiLoCo"):
        decentral.cost.price(method, DEVICES)


@decentral.pytree
class Both(decentral.Gossip):
    def requirements(self, environment):
        return Requirements(patterns=("exchange", "gradient"))


@decentral.pytree
class OnlyGradients(subclass(WithOptimizer, message=half_precision)):
    def requirements(self, environment):
        return Requirements(patterns=("gradient",))


@pytest.mark.parametrize("protocol", [AllReduce(), decentral.Server()])
def test_a_class_for_several_patterns_pays_for_exact_gradients(protocol):
    stop = decentral.StopAtBytes(2000)
    expected = simulate(SGD(0.05), protocol, stop=stop)
    for method in (Both(0.05, compressor="int8"), OnlyGradients(0.05)):
        result = simulate(method, protocol, stop=stop)
        for name in ("bytes", "time_s", "suboptimality"):
            np.testing.assert_array_equal(result.metrics[name], expected.metrics[name])
    replayed = decentral.replay(expected.trace, BOWL, Both(0.05, compressor="int8"))
    assert replayed.info["message_bytes"] == expected.info["message_bytes"]


def test_a_class_for_several_patterns_gossips_like_its_parent_on_real_devices():
    ours, parent = (decentral.cost.price(kind(0.05), DEVICES) for kind in (Both, decentral.Gossip))
    assert ours.step_s == parent.step_s


def test_a_method_that_the_class_calls_itself_is_accepted():
    def update(self, state, gradient, key):
        return self.reduce(state, gradient, 1, key)

    def reduce(self, state, gradient, count, key):
        return SGD.update(self, state, 2 * gradient, key)

    result = simulate(subclass(subclass(SGD, update=update), reduce=reduce)(0.05))
    np.testing.assert_allclose(result.model(), simulate(SGD(0.1)).model())


def test_a_global_model_that_only_rounds_renew_is_rejected_under_gossip():
    def requirements(self, environment):
        return Requirements(patterns=("average", "exchange"))

    with raises_invalid("protocol", "after_average", "Rounds()"):
        simulate(subclass(decentral.LocalSGD, requirements=requirements)(0.05), "poisson")


@decentral.pytree
class Clipped(MomentumLookAhead):
    def serve(self, server, message, key):
        return super().serve(server, message._replace(value=message.value.clip(-0.01, 0.01)), key)


@decentral.pytree
class ClippedInCollect(MomentumLookAhead):
    def collect(self, server, message, key):
        return super().collect(server, message._replace(value=message.value.clip(-0.01, 0.01)), key)


@pytest.mark.parametrize("protocol", [Federated(grace_s=0.001), Federated(quorum=2)])
def test_serve_is_rejected_where_the_server_collects(protocol):
    def serve(self, server, message, key):
        return server, MomentumLookAhead.respond(self, server, message)[1]

    with_own_reply = subclass(Clipped, respond=lambda *args: MomentumLookAhead.respond(*args))
    for kind in (Clipped, with_own_reply, subclass(MomentumLookAhead, serve=serve)):
        with raises_invalid("algorithm", "serve", "collect", "respond"):
            simulate(kind(0.05, local_steps=2), protocol)
    with_both_forms = subclass(ClippedInCollect, serve=serve)
    assert simulate(with_both_forms(0.05, local_steps=2), protocol).trace.counts["collect"]


def test_sampled_clients_get_the_update_of_serve_but_not_its_reply():
    def serve(self, server, message, key):
        server, reply = MomentumLookAhead.serve(self, server, message, key)
        return server, reply._replace(value=reply.value - server.momentum)

    sampled = Federated(concurrency=2)
    with raises_invalid("algorithm", "serve", "respond"):
        simulate(subclass(MomentumLookAhead, serve=serve)(0.05, local_steps=2), sampled)
    ours, expected = (
        simulate(kind(0.05, local_steps=2), sampled) for kind in (Clipped, ClippedInCollect)
    )
    np.testing.assert_array_equal(ours.model(), expected.model())


def test_a_stage_takes_the_step_of_its_class_after_every_batch():
    frozen = simulate(subclass(PETRA, step=unused)(0.05))
    assert frozen.metrics["loss"][0, -1] == frozen.metrics["loss"][0, 0]


def test_gossiping_stages_pay_for_their_own_message():
    def bytes_of(kind, gossip_every):
        problem = decentral.problem.mlp(4, hidden=(4,), data="clusters", batch_size=4)
        protocol = Pipeline(gossip_every=gossip_every)
        method = kind(0.05, cuts={"stages": 2})
        result = decentral.simulate(problem, "complete", method, protocol, stop=12.0)
        return result.metrics["bytes"][0, -1]

    activations = bytes_of(PETRA, 1000)
    ours, parent = (bytes_of(kind, 1) for kind in (subclass(PETRA, message=half_precision), PETRA))
    assert ours - activations == pytest.approx((parent - activations) / 2)


def test_a_class_whose_setting_selects_the_pattern_keeps_the_methods_of_its_other_mode():
    @decentral.pytree
    class WithBaseline(SGD):
        pattern: str = decentral.static(default="gradient")
        message = half_precision
        after_average = unused

        def requirements(self, environment):
            return Requirements(patterns=(self.pattern,))

    ours, exact = simulate(WithBaseline(0.05)), simulate(SGD(0.05))
    for metric in ("loss", "bytes"):
        np.testing.assert_array_equal(ours.metrics[metric], exact.metrics[metric])
