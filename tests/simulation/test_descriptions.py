"""A description changes with the user's settings, data and code, but not with an upgrade."""

import copy
import dataclasses
import json
import subprocess
import sys
import threading
import types

import jax
import numpy as np
import optax
import pytest

import decentral
from decentral import Cluster, Gossip, Optimizer, problem
from decentral.algorithm.registry import ALGORITHMS
from decentral.protocol.defaults import PROTOCOLS
from decentral.simulation.descriptions import describe, describe_problems, joined
from decentral.storage.folder import write_json

SCRIPT = '''
import argparse, functools, jax, numpy as np, decentral
import user_helpers

SCALE = 2.0
TABLE = np.arange(3.0)
OPTIONS = argparse.Namespace(shift=1.5, names={"a", "b", "c"})
UNUSED = 7

@jax.jit
def helper(x, power=3):
    """A docstring."""
    return SCALE * x**power + TABLE[0] + OPTIONS.shift + user_helpers.inner(x)

def scaled(factor):
    return lambda x: factor * helper(x)

step = functools.partial(scaled(0.25), x=0.125)

@decentral.pytree
class Mine(decentral.Gossip):
    gain: float = 0.75

    def update(self, state, gradient, key):
        return super().update(state, self.gain * step() * gradient, key)  # A comment.

class Bowls(decentral.Problem):
    n_workers = 2

    def __init__(self):
        self.center = 0.375

    def initial(self, key):
        return np.ones(2)

    def loss(self, params, worker):
        return step() * ((params - self.center) ** 2).sum()

def sample_loss(params, sample):
    return step() * (sample @ params) ** 2

DATA = np.full((2, 4, 2), 0.625, np.float32)
START = np.zeros(2, np.float32)
algorithm = lambda: Mine(0.1)
subclass = Bowls
finite_sum = lambda: decentral.problem.from_sample_loss(sample_loss, START, DATA)
model = lambda: decentral.problem.from_loss(
    lambda params, batch: sample_loss(params, batch).mean(), START, DATA[0], n=2, batch_size=2
)
'''
HELPERS = "OFFSET = 4\nOTHER = 8\ndef inner(x): return x + OFFSET"
EDITS_OF_CODE = [
    ("SCALE = 2.0", "SCALE = 2.5"),
    ("arange(3.0)", "arange(4.0)"),
    ("shift=1.5", "shift=1.0"),
    ("power=3", "power=2"),
    ("SCALE * x", "SCALE / x"),
    ("scaled(0.25)", "scaled(0.5)"),
    ("x=0.125", "x=0.5"),
    ("OFFSET = 4", "OFFSET = 5"),
]
HARMLESS_EDITS = [
    ("# A comment.", "# Another.\n\n"),
    ('"""A docstring."""', ""),
    ("UNUSED = 7", "UNUSED = 6"),
    ("OTHER = 8", "OTHER = 9"),
    ("gain: float = 0.75", 'gain: float = 0.75\n    """More."""\n    added: int = 1'),
]


def built_ins():
    classes = {**ALGORITHMS, **PROTOCOLS}
    return {
        kind: cls("log.csv") if kind == "recorded" else cls()
        for kind, cls in classes.items()
        if cls.__module__.startswith("decentral.")
    }


def of_script(name, old="", new=""):
    """Run the edited script, and describe one of its objects."""
    assert old in SCRIPT + HELPERS
    with pytest.MonkeyPatch.context() as patch:
        for module_name, source in (("user_helpers", HELPERS), ("user_script", SCRIPT)):
            module = types.ModuleType(module_name)
            patch.setitem(sys.modules, module_name, module)
            exec(source.replace(old, new), vars(module))
        value = getattr(sys.modules["user_script"], name)()
        return describe(name, value) if name == "algorithm" else describe_problems([value])


def everything():
    settings = built_ins() | {
        "optax": Gossip(optax.chain(optax.clip(1.0), optax.adam(optax.linear_schedule(1, 0, 9)))),
        "cluster": Cluster(speeds=np.linspace(1, 2, 10_000)),
        "graph": decentral.topology.named("ring", n=100),
        "record": decentral.Record(count=3),
        "initial": {"weight": np.ones(3), "key": jax.random.key(0), "limit": float("nan")},
    }
    parts = [describe(name, value) for name, value in settings.items()]
    return joined(*parts, of_script("algorithm"), of_script("model")).values


def differences(before, after):
    return describe("x", after).differences(describe("x", before).values)


@pytest.mark.slow
def test_descriptions_survive_a_file_and_are_equal_in_another_process(tmp_path):
    values = everything()
    write_json(tmp_path / "values.json", values)
    assert json.loads((tmp_path / "values.json").read_text()) == values
    code = f"import json, runpy; print(json.dumps(runpy.run_path({__file__!r})['everything']()))"
    code = f"import jax; jax.config.update('jax_enable_x64', True); {code}"
    output = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True)
    assert json.loads(output.stdout) == values


def test_every_field_counts_and_built_in_classes_have_no_code():
    others = {"cluster": Cluster(), "record": decentral.Record()}
    for value in (built_ins() | others).values():
        assert not [name for name in describe("x", value).values if name.endswith(".code")]
        for field in dataclasses.fields(value):
            if field.name not in ("origin", "warnings", "notes"):
                edited = copy.copy(value)
                object.__setattr__(edited, field.name, 0.123)
                assert f"x.{field.name}" in differences(value, edited)


def test_a_release_may_add_or_remove_a_setting_but_not_change_a_default():
    stored = describe("x", Gossip(0.1)).values
    earlier = {name: value for name, value in stored.items() if name != "x.alpha"}
    assert describe("x", Gossip(0.1)).differences(earlier | {"x.removed": 1}) == []
    assert describe("x", Gossip(0.1, alpha=0.25)).differences(earlier) == ["x.alpha"]
    assert describe("x", Gossip(0.1)).differences(stored | {"x.alpha": 0.25}) == ["x.alpha"]


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"a": 1, "b": 2}, {"a": 1}),
        ([1, 2], [1]),
        (list(range(100)), list(range(99))),
        (np.zeros((2, 3)), np.zeros((3, 2))),
        (Optimizer("sgd", momentum=0.9), Optimizer("sgd")),
        (Optimizer("sgd", clip=1.0), Optimizer("sgd")),
        (Optimizer(optax.sgd(0.1)), Optimizer(optax.sgd(0.2))),
        (np.random.default_rng(0), np.random.default_rng(1)),
        (jax.nn.relu, jax.nn.gelu),
        (type("Gossip", (Gossip,), {"flow": lambda *_: None})(0.1), Gossip(0.1)),
    ],
)
def test_another_value_differs_in_both_directions(before, after):
    assert differences(before, after)
    assert differences(after, before)
    assert not differences(before, before)


def test_equal_numbers_and_explicit_defaults_do_not_differ():
    assert not differences([4, [4] * 100], [4.0, [4.0] * 100])
    assert not differences(Optimizer("adam", b1=0.9), Optimizer("adam"))


def test_cycles_and_locks_are_described_without_running_code():
    class Guarded:
        def __getattr__(self, *_):
            pytest.fail("The user's code has run.")

        __repr__ = __reduce_ex__ = __getattr__

    value = [Guarded(), threading.Lock()]
    value.append(value)
    assert not differences(value, value)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "edits"),
    [
        ("algorithm", [("self.gain *", "self.gain /"), ("0.75", "0.5")]),
        ("subclass", [("0.375", "0.5"), ("ones(2)", "zeros(2)"), ("workers = 2", "workers = 3")]),
        ("finite_sum", [("0.625", "0.5"), ("zeros(2,", "ones(2,"), ("params) ** 2", "params)")]),
        ("model", [("0.625", "0.5"), ("zeros(2,", "ones(2,"), ("batch_size=2", "batch_size=1")]),
    ],
)
def test_only_edits_that_can_change_a_result_are_noticed(name, edits):
    stored = of_script(name).values
    for edit in (*EDITS_OF_CODE, *edits):
        assert of_script(name, *edit).differences(stored), edit
    for edit in HARMLESS_EDITS:
        assert not of_script(name, *edit).differences(stored), edit


@pytest.mark.slow
def test_a_patched_built_in_method_is_not_noticed(monkeypatch):
    def described():
        return of_script("algorithm") | of_script("finite_sum")

    stored = described().values
    monkeypatch.setattr(Gossip, "receive", lambda *_: None)
    monkeypatch.setattr(problem.FiniteSum, "gradient", lambda *_: None)
    assert not described().differences(stored)


@pytest.mark.slow
def test_the_problems_of_all_seeds_count_and_equal_ones_count_once():
    first, same, second, third = (problem.quadratic(n=2, d=2, seed=seed) for seed in (0, 0, 1, 2))
    assert describe_problems([first, same]) == describe_problems([first])
    stored = describe_problems([first, second]).values
    assert "problem.data" in describe_problems([first, third]).differences(stored)
