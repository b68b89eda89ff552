"""Schedulers and own steps work with the rest of a study, and what cannot work is refused."""

import json
import pickle

import numpy as np
import pytest

import decentral as dc
from decentral.experiment.checkpoints import Checkpoints
from tests.helpers.errors import raises_invalid

torch = pytest.importorskip("torch")
recipes = pytest.importorskip("tests.helpers.recipes")
optim, schedulers = torch.optim, torch.optim.lr_scheduler
pytestmark = pytest.mark.slow

RECORD = dc.Record(times_s=(0.0, 3.0, 6.0, 9.0))


def problem_of(module, **options):
    return dc.Problem.from_torch(module, recipes.samples(), **{"n": 2, "batch_size": 4} | options)


def trained(module, algorithm, stop=9.0, problem=None, **options):
    if "record" not in options:
        options["record"] = dc.Record(times_s=[t for t in RECORD.times_s if t <= stop])
    return dc.simulate(problem or problem_of(module), "path", algorithm, stop=stop, **options)


def assert_same(first, second, tolerance=0.0):
    for name, values in first.model().items():
        np.testing.assert_allclose(values, second.model()[name], rtol=0, atol=tolerance)


def one_cycle(optimizer, steps=20, peak=0.05):
    scheduler = schedulers.OneCycleLR(optimizer, peak, total_steps=steps)
    return dc.Optimizer(optimizer, schedule={"kind": scheduler, "every": 1})


def stepping(step, **attributes):
    """Return a class of optimizers with a function of the optimizer and one parameter."""

    class Stepping(optim.Optimizer):
        def __init__(self, params):
            super().__init__(params, {"lr": 0.1})
            vars(self).update(attributes)

        @torch.no_grad()
        def step(self):
            for parameter in self.param_groups[0]["params"]:
                step(self, parameter)

    return Stepping


# -- a parameter that a late batch does not use ----------------------------------------------------


@pytest.fixture
def late():
    """A module whose branch only one worker's fifth batch does not use, and its algorithm."""
    ((skipped, _),), _ = problem_of(recipes.network()).batch(0, 4)
    module = recipes.network(lambda inputs: not np.array_equal(inputs, skipped))

    def algorithm(learning_rate=0.05, **options):
        optimizer = optim.AdamW(module.parameters(), lr=learning_rate)
        return dc.LocalSGD(dc.Optimizer(optimizer, **options), local_steps=3)

    return module, algorithm


def test_a_late_change_to_the_own_step_shows_each_evaluation_once(late):
    module, algorithm = late
    seen = []

    def note(evaluation):
        seen.append(evaluation.record)
        evaluation.metrics["number"] = [evaluation.record]

    result = trained(module, algorithm(), callback=note)
    own = trained(module, algorithm(translate=False))
    assert_same(result, own)
    assert seen == result.metrics["number"][0].tolist() == [0, 1, 2, 3]
    np.testing.assert_array_equal(result.metrics["batch_loss"], own.metrics["batch_loss"])
    assert "own step" in " ".join(result.info["notes"])


@pytest.mark.parametrize(("stop", "step"), [(3.0, "translated"), (6.0, "own")])
def test_a_run_continues_before_and_after_that_change(late, stop, step):
    module, algorithm = late
    begun = trained(module, algorithm(), stop)
    assert begun.info["optimizer_steps"] == {"optimizer": step}
    assert_same(trained(module, algorithm(), resume_from=begun), trained(module, algorithm()))


def test_a_run_whose_beginning_had_other_settings_cannot_start_again(late):
    module, algorithm = late
    begun = trained(module, algorithm(), 3.0)
    with raises_invalid("optimizer", "branch", "translate=False"):
        trained(module, algorithm(0.01), resume_from=begun)


def test_a_parameter_that_is_used_only_before_a_checkpoint_is_remembered():
    phase = {"is_early": True}
    module = recipes.network(lambda inputs: len(inputs) == 4 and phase["is_early"])
    problem = problem_of(module)
    algorithm = dc.SGD(optim.Adam(module.parameters()))

    def end_phase(evaluation):
        phase["is_early"] = False

    begun = trained(module, algorithm, 3.0, problem)
    assert begun.info["optimizer_steps"] == {"optimizer": "translated"}
    continued = trained(module, algorithm, 9.0, problem, resume_from=begun, callback=end_phase)
    assert continued.info["optimizer_steps"] == {"optimizer": "own"}


@pytest.mark.sample("acco", "gpipe", "gradient_tracking")
@pytest.mark.parametrize("kind", ["acco", "dpu", "gpipe", "petra", "gradient_tracking", "rfast"])
def test_every_way_of_collecting_gradients_keeps_a_missing_one(kind):
    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 3))
    module[0].spare = torch.nn.Parameter(torch.ones(2))
    results = []
    for translate in (True, False):
        adam = optim.Adam(module.parameters(), eps=0.01, weight_decay=0.1)
        adamw = optim.AdamW(module.parameters(), eps=0.01)
        optimizer = dc.Optimizer(adam if kind == "rfast" else adamw, translate=translate)
        results.append(trained(module, {"kind": kind, "optimizer": optimizer}))
        assert results[-1].model()["0.spare"].tolist() == [1, 1]
    assert_same(*results, 1e-6)


def test_an_all_reduce_keeps_its_translation_while_any_worker_uses_a_parameter(late):
    module, _ = late
    result = trained(module, dc.SGD(optim.AdamW(module.parameters())))
    assert result.info["optimizer_steps"] == {"optimizer": "translated"}


def test_the_gradient_of_a_scalar_is_not_missing_if_it_is_a_negative_zero():
    module = recipes.network()
    module.scale = torch.nn.Parameter(torch.ones(()))

    def loss(module, batch):
        return module(batch[0]).mean() + module.scale * -0.0

    optimizer = optim.Adagrad([module.scale], weight_decay=0.1)
    result = trained(module, dc.SGD(optimizer), 3.0, problem_of(module, loss=loss))
    assert result.model()["scale"] < 1


def test_an_own_step_continues_with_other_hyperparameters():
    module = recipes.network()
    begun = trained(module, dc.SGD(optim.RMSprop(module.parameters(), lr=0.02)), 3.0)
    slower = dc.SGD(optim.RMSprop(module.parameters(), lr=1.2345e-12, alpha=0.123))
    assert_same(trained(module, slower, resume_from=begun), begun, 1e-7)


def test_a_gradient_that_is_zero_is_not_missing():
    module = recipes.network()
    torch.nn.init.zeros_(module.last.weight)
    optimizer = optim.RMSprop(module.first.parameters(), weight_decay=0.1)
    result = trained(module, dc.SGD(optimizer), 3.0)
    assert not np.allclose(result.model()["first.bias"], module.first.bias.detach())


# -- folders, searches and sweeps ------------------------------------------------------------------


@pytest.mark.filterwarnings("error::decentral.errors.RestartWarning")
def test_an_interrupted_folder_continues_without_pickle(late, tmp_path, monkeypatch):
    monkeypatch.setattr(Checkpoints, "after_step", Checkpoints.write)
    module, algorithm = late
    seen = []

    def interrupt(evaluation):
        seen.append(evaluation.record)
        if seen in ([0, 1, 2, 3], [0, 1, 2, 3, 3, 0, 1, 2]):
            raise KeyboardInterrupt

    def compare(**options):
        unusual = dc.Optimizer(
            recipes.Unusual(module.parameters()), learning_rate=recipes.warm_cosine
        )
        methods = {"late": algorithm(), "unusual": dc.Gossip(unusual)}
        return dc.compare(problem_of(module), "path", methods, stop=9.0, record=RECORD, **options)

    folder = {"out": tmp_path / "run", "callback": interrupt, "resume": True}
    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            compare(**folder)
        for path in tmp_path.rglob("*.npz"):
            assert not any(x.dtype.hasobject for x in np.load(path, allow_pickle=False).values())
    resumed, straight = compare(**folder), compare()
    assert seen[8:] == [2, 3]
    for name in ("late", "unusual"):
        assert_same(resumed[name], straight[name])


@pytest.mark.xslow
def test_a_folder_notices_edits_of_a_function_a_scheduler_and_a_step(tmp_path):
    module, values = recipes.network(), {"rate": 0.1, "gamma": 0.5, "gain": 1.0}

    def compare(**options):
        scaled = stepping(lambda self, p: p.sub_(values["gain"] * 0.1 * p.grad))
        sgd = optim.SGD(module.parameters(), lr=0.1)
        schedule = {"kind": schedulers.StepLR(sgd, 2, values["gamma"]), "every": 1}
        methods = {
            "rate": dc.SGD(lambda step: values["rate"] if step > 1 else 0.1),
            "gamma": dc.SGD(dc.Optimizer(sgd, schedule=schedule)),
            "gain": dc.SGD(scaled(module.parameters())),
        }
        return dc.compare(problem_of(module), "path", methods, stop=9.0, record=RECORD, **options)

    compare(out=tmp_path / "run")
    for name in values:
        values[name] /= 2
        assert_same(compare(out=tmp_path / "run", resume=True)[name], compare()[name])


def test_a_search_scales_all_rates_of_a_scheduler():
    module = recipes.network()
    methods = [dc.SGD(one_cycle(optim.Adamax(module.parameters()), peak=5.0))]
    tune = {"learning_rate": [1e-6, 0.02, 50.0], "seeds": 1}
    (tuned,) = dc.compare(problem_of(module), "path", methods, stop=9.0, record=RECORD, tune=tune)
    direct = dc.SGD(one_cycle(optim.Adamax(module.parameters()), peak=0.02))
    assert_same(tuned, trained(module, direct, seeds=list(tuned.seeds)), 1e-5)


def test_an_algorithm_keeps_its_recipe_in_a_pickle_and_leaves_the_originals_alone():
    module = recipes.network()
    optimizer = recipes.Unusual(module.parameters())
    scheduler = schedulers.ExponentialLR(optimizer, 0.9)
    algorithm = dc.SGD(dc.Optimizer(optimizer, schedule={"kind": scheduler, "every": 1}))
    copied = pickle.loads(pickle.dumps(algorithm))
    assert_same(trained(module, algorithm), trained(module, copied))
    assert (scheduler.last_epoch, optimizer.param_groups[0]["calls"], optimizer.state) == (0, 0, {})


@pytest.mark.sample("average")
@pytest.mark.parametrize("use", ["average", "reset", "outer", "rescale"])
def test_an_own_step_serves_wherever_its_translation_does(use):
    module = recipes.network()
    build = {
        "average": lambda each: dc.LocalSGD(each, local_steps=2, accumulators="average"),
        "reset": lambda each: dc.DiLoCo(each, local_steps=2, accumulators="reset"),
        "outer": lambda each: dc.DiLoCo(0.1, outer_optimizer=each, local_steps=2),
        "rescale": lambda each: dc.Gossip(each, rescale="realized_rate"),
    }[use]
    adamw = optim.AdamW(module.parameters(), lr=0.01, eps=0.01)
    algorithms = (build(dc.Optimizer(adamw, translate=flag)) for flag in (True, False))
    cluster = dc.Cluster(speeds=[1.0, 1.5])
    assert_same(*(trained(module, each, cluster=cluster) for each in algorithms), 1e-5)


@pytest.mark.parametrize("compute_dtype", ["bfloat16", None])
def test_the_users_own_autocast_changes_nothing(compute_dtype):
    module = recipes.network()
    problem = problem_of(module, compute_dtype=compute_dtype)
    algorithm = dc.SGD(optim.RMSprop(module.parameters()))
    with torch.autocast("cpu", torch.bfloat16):
        inside = trained(module, algorithm, problem=problem)
    assert_same(inside, trained(module, algorithm, problem=problem))


# -- unusual optimizers ----------------------------------------------------------------------------


def test_workers_draw_their_own_reproducible_noise():
    module = recipes.network()
    noisy = stepping(lambda self, p: p.add_(torch.randn_like(p)))
    algorithm = dc.LocalSGD(noisy(module.parameters()), local_steps=5)
    first, second = (trained(module, algorithm) for _ in range(2))
    assert_same(first, second)
    gap = first.model(0)["first.weight"] - first.model(1)["first.weight"]
    assert 0.6 < gap.std() / np.sqrt(2 * 4) < 1.4  # Four steps follow the average.


def test_an_optimizer_may_change_its_own_rate_unless_it_has_a_schedule():
    def halving(self, parameter):
        parameter -= self.param_groups[0]["lr"]
        self.param_groups[0]["lr"] /= 2

    module = recipes.network()
    optimizer = stepping(halving)([module.last.bias])
    result = trained(module, dc.SGD(dc.Optimizer(optimizer, learning_rate=4.0)), 3.0)
    np.testing.assert_allclose(result.model()["last.bias"], module.last.bias.detach() - 7, 1e-6)
    with raises_invalid("optimizer", "its own lr"):
        trained(module, dc.SGD(dc.Optimizer(optimizer, learning_rate=recipes.warm_cosine)))


def test_only_an_optimizer_that_would_undo_gossip_is_kept_from_it():
    def anchored(self, parameter):
        parameter.copy_(
            self.state[parameter].setdefault("z", parameter.clone()).sub_(0.01 * parameter.grad)
        )

    module = recipes.network()
    with raises_invalid("optimizer", "own copy of the parameters"):
        trained(module, dc.Gossip(stepping(anchored)(module.parameters())))
    assert trained(module, dc.Gossip(optim.ASGD(module.parameters()))).info["optimizer_steps"]


def with_global_count():
    calls = []
    return stepping(lambda self, p: (calls.append(1), p.sub_(p.grad / len(calls))))


def with_history(first_step):
    def remember(self, parameter):
        state = self.state[parameter]
        state["step"] = state.get("step", 0) + 1
        if state["step"] >= first_step:
            state[state["step"]] = parameter.grad.clone()

    return stepping(remember)


def with_views():
    flat = torch.zeros(2)
    return stepping(
        lambda self, p: p.sub_(self.flat.add_(0.1)[0] + self.view), flat=flat, view=flat[1:]
    )


def with_closure(params):
    optimizer = stepping(lambda self, p: p.sub_(self.rate()))(params)
    optimizer.rate = lambda: optimizer.param_groups[0]["lr"]
    return optimizer


OTHER = torch.nn.Parameter(torch.ones(1))
REFUSED = {
    "closure": lambda: optim.LBFGS,
    "outside of its attributes": with_global_count,
    "shared views": with_views,
    "refers to the original": lambda: with_closure,
    "keeps growing": lambda: with_history(1),
    "enlarges its state": lambda: with_history(15),
    "holds a module": lambda: stepping(print, model=torch.nn.Linear(1, 1)),
    "none of its groups": lambda: stepping(lambda self, p: p.sub_(OTHER * p.grad)),
    "eval": lambda: stepping(print, eval=print),
    "process group": lambda: stepping(lambda self, p: torch.distributed.all_reduce(p.grad)),
}


@pytest.mark.parametrize("reason", REFUSED)
def test_an_optimizer_that_cannot_work_is_refused(reason):
    module = recipes.network()
    with raises_invalid("optimizer", reason):
        trained(module, dc.SGD(REFUSED[reason]()(module.parameters())), 20.0)


def test_what_a_copy_would_get_wrong_is_refused():
    module = recipes.network()
    by_address = stepping(print, factors={id(module.last.bias): 2.0})
    with raises_invalid("optimizer", "id()"):
        dc.SGD(by_address(module.parameters()))
    with raises_invalid("optimizer", "views of its parameters"):
        dc.SGD(stepping(print, views=[module.last.bias.data])(module.parameters()))
    module.first.requires_grad_(False)
    norm = stepping(
        lambda self, p: p.grad is None or p.mul_(self.param_groups[0]["params"][0].norm())
    )
    with raises_invalid("optimizer", "frozen"):
        trained(module, dc.SGD(norm(module.parameters())))
    module.requires_grad_(True)
    fixed = stepping(lambda self, p: p.sub_(0.1 * p.grad))(module.parameters())
    with raises_invalid("optimizer", "ignores the lr"):
        trained(module, dc.SGD(dc.Optimizer(fixed, learning_rate=0.3)))


# -- schedulers ------------------------------------------------------------------------------------


def test_a_scheduler_needs_its_period_and_its_optimizer():
    sgd, other = (optim.SGD(recipes.network().parameters()) for _ in range(2))
    scheduler = schedulers.StepLR(sgd, 2)
    with raises_invalid("optimizer.schedule.every", "'epoch'"):
        dc.Optimizer(sgd, schedule=scheduler)
    for optimizer in (other, "sgd"):
        with raises_invalid("optimizer.schedule", "another optimizer"):
            dc.Optimizer(optimizer, schedule={"kind": scheduler, "every": 1})
    with raises_invalid("optimizer.schedule", "reacts to a metric"):
        dc.Optimizer(other, schedule={"kind": schedulers.ReduceLROnPlateau(other), "every": 1})


@pytest.mark.parametrize("name", ["optimizer", "outer_optimizer"])
def test_a_run_that_outlasts_its_scheduler_is_refused_before_it_starts(name):
    module = recipes.network()

    def run(steps):
        optimizers = {"optimizer": 0.1, name: one_cycle(optim.SGD(module.parameters()), steps)}
        return trained(module, dc.DiLoCo(**optimizers, local_steps=2), 12.0)

    needed = 12 if name == "optimizer" else 6
    with raises_invalid(f"{name}.schedule", f"needs {needed} rates"):
        run(needed - 2)
    assert run(needed).info["optimizer_steps"] == {name: "own"}


def rates_by_epoch():
    return dc.Optimizer(
        "sgd", learning_rate=0.1, schedule={"kind": lambda k: 0.5**k, "every": "epoch"}
    )


@pytest.mark.parametrize("method", [dc.SGD, lambda each: dc.FedAvg(each, clients=1)])
def test_workers_that_share_a_count_need_equal_epochs(method):
    module = recipes.network()
    problem = dc.Problem.from_torch(module, [recipes.samples(8), recipes.samples(12)], batch_size=4)
    with raises_invalid("optimizer.schedule.every", "2 to 3 batches", "every=k"):
        trained(module, method(rates_by_epoch()), problem=problem)


@pytest.mark.parametrize("drop_last", [False, True])
def test_a_stop_in_epochs_takes_the_steps_of_a_loader(drop_last):
    module = recipes.network()
    samples = torch.utils.data.TensorDataset(*recipes.samples(20))
    loader = torch.utils.data.DataLoader(samples, 4, drop_last=drop_last)
    problem = dc.Problem.from_torch(module, loader, n=2)
    result = trained(module, dc.SGD(0.1), dc.StopAtEpochs(3), problem, record=dc.Record(count=1))
    assert result.metrics["gradients"][0, -1] == 2 * 3 * (2 if drop_last else 3)
    assert result.metrics["epochs"][0, -1] == 3


@pytest.mark.sample("fedavg", "accumulate")
@pytest.mark.parametrize("case", ["fedavg", "accumulate", "acco", "gpipe"])
def test_an_epoch_counts_the_batches_of_each_update(case):
    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 3))
    # A worker has 4 batches, and a pipeline 8.
    problem = problem_of(module, batch_size=6, accumulate=2 if case == "accumulate" else 1)
    build, updates = {
        "fedavg": (lambda each: dc.FedAvg(each, local_steps=3, clients=1), 4),
        "accumulate": (dc.Gossip, 2),
        "acco": (dc.ACCO, 2),
        "gpipe": (lambda each: dc.GPipe(each, accumulate=4), 2),
    }[case]
    schedule = {"kind": lambda k: 0.5**k, "every": updates}
    optimizers = rates_by_epoch(), dc.Optimizer("sgd", learning_rate=0.1, schedule=schedule)
    options = {"stop": 24.0, "problem": problem, "record": dc.Record(count=1)}
    assert_same(*(trained(module, build(each), **options) for each in optimizers), 1e-7)


def test_a_stored_run_that_moved_an_unused_parameter_is_recognized(tmp_path):
    module = recipes.network()
    methods = {name: dc.SGD(optim.Adam(module.parameters())) for name in ("right", "wrong")}
    dc.compare(problem_of(module), "path", methods, stop=9.0, record=RECORD, out=tmp_path / "run")
    paths = tmp_path / "run/manifest.json", tmp_path / "run/summary.json"
    manifest, summary = (json.loads(path.read_text()) for path in paths)
    # Revision 16 had this warning in place of a repair.
    summary["algorithms"]["wrong"]["warnings"] = [
        "wrong: weight decay or momentum acted on parameters that only some batches use, such as a"
    ]
    for path, content in zip(paths, (manifest | {"revision": 16}, summary), strict=True):
        path.write_text(json.dumps(content))
    with pytest.warns(UserWarning, match=r"did not use them: wrong\. "):
        dc.load(tmp_path / "run")
