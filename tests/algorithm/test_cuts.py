"""A worker can be a pipeline whose activations are compressed, in the arithmetic, the bytes
and the seconds.
"""

import dataclasses
import functools

import jax
import numpy as np
import pytest

import decentral as dc
from decentral import cost
from decentral.algorithm import Cuts
from decentral.problem import pipelined
from tests.helpers.errors import raises_invalid

SUBSPACE = {"kind": "subspace", "fraction": 0.25}
CUTS = {"stages": 4, "compressor": SUBSPACE | {"quantizer": "int8"}, "backward": "int4"}
RECORD = dc.Record(count=1)
LINE_BYTES_PER_S = 12.5e6
HOMES = {
    "hardware": {"device": "A100-SXM4-80GB"},
    "links": {"node_size": 1, "nic_bytes_per_s": LINE_BYTES_PER_S, "inter_latency_s": 0.025},
    "model": {"name": "1b", "tied": False},
    "devices": 16,
    "workers": 4,
    "batch": 32,
}
DENSE_BYTES = 32 * 2048 * 2048 * 2
"""The activations of one gradient at one cut of the model of ``HOMES``."""


@functools.cache
def network(n=4, **options):
    return dc.problem.mlp(
        n, data="teacher", hidden=(32, 32, 32), batch_size=16, dtype="float64", **options
    )


def run(problem, graph, method, protocol=None, gradients=16, **options):
    stop = dc.StopAtGradients(gradients)
    return dc.simulate(problem, graph, method, protocol, stop=stop, record=RECORD, **options)


def flat(result):
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(result.model())])


def test_the_subspace_is_an_orthogonal_projection_of_the_last_axis():
    with jax.enable_x64():
        matrix = Cuts(2, SUBSPACE).received_activations(np.eye(12), jax.random.key(0))
        other_key = Cuts(2, SUBSPACE).received_gradients(np.eye(12), jax.random.key(1))
        np.testing.assert_allclose(matrix @ matrix, matrix.T, atol=1e-14)
    np.testing.assert_array_equal(matrix, other_key)
    assert np.trace(matrix) == pytest.approx(3)


@pytest.mark.xslow
def test_one_sgd_worker_equals_1f1b_and_sends_as_much():
    four = network()
    one = dc.problem.ModelProblem(
        four.model, [pipelined(four, 4).data[0].read_all()], batch_size=16, sampling="replacement"
    )
    staged = run(four, "path", dc.OneFOneB(0.1, accumulate=4, cuts=CUTS))
    whole = run(one, "complete", dc.SGD(0.1, cuts=CUTS), dc.AllReduce(accumulate=4))
    dense = run(one, "complete", dc.SGD(0.1), dc.AllReduce(accumulate=4))
    np.testing.assert_allclose(flat(staged), flat(whole), rtol=0, atol=1e-10)
    assert np.abs(flat(dense) - flat(whole)).max() > 1e-3
    # A batch of 16 sends 8 bytes forward and 32 half bytes backward at each of three cuts,
    # with one scale each.
    gradient_bytes = 3 * (16 * 8 + 8 + 16 * 16 + 8)
    assert staged.metrics["bytes"][0, -1] == whole.metrics["bytes"][0, -1] == 16 * gradient_bytes


@pytest.mark.xslow
@pytest.mark.parametrize(
    "kind", ["a2cid2", "acco", "diloco", "fedbuff", "gradient_tracking", "sgp"]
)
def test_lossless_cuts_change_only_the_bytes(kind):
    method = {"kind": kind, "optimizer": 0.05} | (
        {"local_steps": 2} if kind in ("diloco", "fedbuff") else {}
    )
    plain = run(network(), "ring", method)
    for compressor in (None, {"kind": "subspace", "fraction": 1.0}):
        cut = run(network(), "ring", method | {"cuts": {"stages": 2, "compressor": compressor}})
        np.testing.assert_allclose(flat(cut), flat(plain), rtol=0, atol=1e-12)
        added_bytes = cut.metrics["bytes"][0, -1] - plain.metrics["bytes"][0, -1]
        assert added_bytes == cut.metrics["gradients"][0, -1] * 2 * 16 * 32 * 8


@pytest.mark.xslow
def test_petra_stores_its_inputs_behind_a_lossy_cut_and_pays_for_them():
    problem = dc.problem.mlp(
        4, data="teacher", hidden=(8,), blocks=2, reversible=True, batch_size=16, dtype="float64"
    )
    cuts = {"stages": 4, "compressor": "int8"}
    with pytest.warns(UserWarning, match="stores its inputs"):
        petra = run(problem, "path", dc.PETRA(0.05, cuts=cuts))
    stored = run(problem, "path", dc.PETRA(0.05, variant="dsp", cuts=cuts))
    np.testing.assert_array_equal(flat(petra), flat(stored))

    cluster = HOMES | {"devices": 4, "batch": 4, "model": {"name": "150m", "tied": False}}
    price = cost.price({"kind": "petra", "cuts": cuts}, cluster)
    assert any("stores its inputs" in note for note in price.notes)
    assert price.performance.memory_bytes > cost.price("petra", cluster).performance.memory_bytes


@pytest.mark.xslow
def test_a_pytorch_model_with_cuts_resumes_from_its_saved_run(tmp_path):
    torch = pytest.importorskip("torch")
    torch.manual_seed(0)
    layers = [
        torch.nn.Linear(4, 8),
        torch.nn.BatchNorm1d(8),
        torch.nn.ReLU(),
        torch.nn.Linear(8, 2),
    ]
    inputs = np.random.default_rng(0).normal(size=(32, 4)).astype("float32")
    problem = dc.Problem.from_torch(
        torch.nn.Sequential(*layers),
        (inputs, inputs[:, :2]),
        n=2,
        loss=lambda module, batch: (module(batch[0]) - batch[1]).square().mean(),
        batch_size=4,
    )
    method = dc.DPSGD(0.1, cuts=CUTS | {"stages": 2})
    run(problem, "path", method, gradients=4).save(tmp_path / "run")
    resumed = run(
        problem, "path", method, gradients=8, resume_from=dc.load(tmp_path / "run")["dpsgd"]
    )
    np.testing.assert_array_equal(flat(resumed), flat(run(problem, "path", method, gradients=8)))
    assert (
        np.abs(flat(resumed) - flat(run(problem, "path", dc.DPSGD(0.1), gradients=8))).max() > 1e-3
    )


@pytest.mark.parametrize("kind", ["all_reduce", "diloco", "a2cid2", "acco"])
def test_activations_count_in_the_bytes_and_the_price_and_share_the_line(kind):
    cuts = {"stages": 4, "compressor": {"kind": "subspace", "fraction": 0.125}, "backward": "int4"}
    price = cost.price(
        {"kind": kind, "cuts": cuts}, HOMES | {"prices": {"device_hour": 1, "traffic_gb": 1}}
    )
    one_cut_bytes = DENSE_BYTES * (1 / 8 + 1 / 4)
    exchange_bytes = price.sent_bytes - 3 * one_cut_bytes
    assert exchange_bytes > 0
    assert price.traffic_money == pytest.approx(4 * price.sent_bytes / 1e9, rel=1e-3)
    line_load = (one_cut_bytes + exchange_bytes / 4) / (LINE_BYTES_PER_S * price.step_s)
    assert 0.5 < line_load < 1.01


@pytest.mark.slow
def test_overlapping_an_exchange_with_activations_is_no_slower_than_waiting_for_it():
    cuts = {"stages": 4, "compressor": "int8"}
    blocking = cost.price({"kind": "streaming_diloco", "delay": 0, "cuts": cuts}, HOMES)
    assert (
        cost.price({"kind": "streaming_diloco", "delay": 1, "cuts": cuts}, HOMES).step_s
        < 1.01 * blocking.step_s
    )
    dpsgd = {"kind": "dpsgd", "cuts": cuts}
    overlapped = cost.price(dpsgd, HOMES, {"kind": "rounds", "overlap": True})
    line_bytes = DENSE_BYTES + (overlapped.sent_bytes - 3 * DENSE_BYTES) / 4
    assert line_bytes / LINE_BYTES_PER_S < overlapped.step_s < cost.price(dpsgd, HOMES).step_s


def test_the_activations_of_searched_stages_count_too():
    price = cost.price("all_reduce", HOMES | {"workers": 1, "devices": 2, "batch": 2})
    assert "pp 2" in price.performance.layout
    assert price.sent_bytes == pytest.approx(2 * DENSE_BYTES / 16)


@pytest.mark.parametrize(
    "model", [{"name": "1b", "tied": False, "layers": 24}, {"kind": "resnet", "depth": 152}]
)
def test_a_pipeline_costs_the_same_within_a_worker_as_event_by_event(model):
    cuts = {"stages": 4, "compressor": "int8"}
    micro_batch = 1 if "name" in model else 64
    layout = {"recompute": "none", "micro_batch": micro_batch}
    cluster = HOMES | {
        "model": model,
        "devices": 4,
        "links": {"node_size": 1, "nic_bytes_per_s": 50e9},
    }
    staged = cost.price(
        {"kind": "1f1b", "accumulate": 32, "cuts": cuts},
        cluster | {"batch": micro_batch, "parallelism": layout},
    )
    whole = cost.price(
        {"kind": "all_reduce", "cuts": cuts},
        cluster
        | {"workers": 1, "batch": 32 * micro_batch, "parallelism": layout | {"schedule": "1f1b"}},
    )
    assert staged.update_s == pytest.approx(whole.update_s, rel=0.05)
    # Within a worker, the stages have equally many layers, so a ResNet is cut at other widths.
    balanced = sum(stage.output_bytes for stage in staged.environment.worker_step.stage_workloads)
    equal = sum(stage.output_bytes for stage in cost.model_from(model).stages(4))
    assert staged.sent_bytes * staged.gradients_per_update * 4 == pytest.approx(
        whole.sent_bytes * balanced / equal, rel=0.01
    )


def test_tied_embeddings_cross_from_the_last_stage_to_the_first():
    cluster = HOMES | {
        "workers": 1,
        "devices": 4,
        "parallelism": {"schedule": "1f1b", "micro_batch": 1},
    }
    method = {"kind": "all_reduce", "cuts": {"stages": 4}}
    tied = cost.price(method, cluster | {"model": "1b"})
    added_s = tied.step_s - cost.price(method, cluster).step_s
    assert added_s == pytest.approx(32768 * 2048 * 2 / LINE_BYTES_PER_S, rel=0.02)


def test_a_pipeline_with_its_own_messages_is_not_silently_priced_as_dense():
    @dc.pytree
    class Narrow(dc.OneFOneB):
        def forward(self, stage, state, inputs):
            outputs, stash = super().forward(stage, state, inputs)
            return outputs[..., :4], stash

    notes = cost.price(Narrow(0.1), HOMES | {"devices": 4, "batch": 1}).notes
    assert any("Narrow.forward" in note for note in notes)


def test_the_table_of_cuts_builds_the_same_cuts():
    for cuts in (Cuts(**CUTS), Cuts(2, "int8", backward=None), Cuts(3)):
        assert Cuts(**cuts.as_dict()) == cuts == dataclasses.replace(cuts)


@pytest.mark.parametrize(
    ("method", "changes", "key"),
    [
        ({"kind": "diloco", "cuts": {"stages": 1}}, {}, "algorithm.cuts.stages"),
        ({"kind": "diloco", "cuts": {"stages": 3}}, {}, "algorithm.cuts.stages"),
        ({"kind": "1f1b", "cuts": {"stages": 3}}, {}, "algorithm.cuts.stages"),
        ({"kind": "diloco", "cuts": [CUTS] * 4}, {}, "algorithm.cuts"),
        (
            {"kind": "diloco", "cuts": {"stages": 4, "compressr": "int8"}},
            {},
            "algorithm.cuts.compressr",
        ),
        ({"kind": "diloco", "cuts": CUTS, "feedback": "dfa"}, {}, "algorithm.cuts"),
        ({"kind": "diloco", "cuts": CUTS}, {"parallelism": {"pp": 2}}, "cluster.parallelism.pp"),
        ({"kind": "diloco", "compressor": SUBSPACE}, {}, "compressor.kind"),
        (
            {
                "kind": "diloco",
                "cuts": {
                    "stages": 4,
                    "compressor": {
                        "kind": "sketch",
                        "projector": "optical",
                        "calibrated": True,
                        "refresh": "signs",
                    },
                },
            },
            {},
            "algorithm.cuts.compressor",
        ),
    ],
)
def test_cuts_that_are_not_modeled_are_rejected(method, changes, key):
    with raises_invalid(key):
        cost.price(method, HOMES | changes)


def test_a_problem_needs_the_stages_and_compressed_all_reduce_names_its_recipe():
    with raises_invalid("algorithm.cuts.stages", 4):
        run(network(), "ring", dc.Gossip(0.1, cuts={"stages": 5}))
    with raises_invalid("problem", "algorithm.cuts"):
        run(dc.problem.quadratic(4, d=2), "ring", dc.Gossip(0.1, cuts={"stages": 2}))
    with raises_invalid("SGD.compressor", "local_steps=1"):
        dc.SGD(0.1, compressor="int8")
