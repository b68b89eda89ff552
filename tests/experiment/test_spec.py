"""Specs: which tables are accepted, how invalid ones are reported, and the effect of
--set and [smoke].
"""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import tomllib

import pytest
import tomli_w
from hypothesis import given, settings
from hypothesis import strategies as st

import decentral
from decentral._internal.config.overrides import find_spec, packaged, parse_override, read_tables
from decentral.algorithm import ALGORITHMS
from decentral.errors import InvalidInput, InvalidInputs
from decentral.experiment.spec import Spec, load_spec, validate
from decentral.problem import PROBLEMS
from decentral.protocol import PROTOCOLS, STOPS
from decentral.results.record import Record
from decentral.topology import TOPOLOGIES
from tests.helpers.errors import raises_invalid
from tests.helpers.experiments import import_plugins_of


def tables(**changes) -> dict:
    """Return a small valid spec. ``changes`` replace whole tables, and None removes one."""
    base = {
        "name": "tiny",
        "topology": {"kind": "ring", "n": 4},
        "problem": {"kind": "quadratic", "d": 3},
        "stop": {"kind": "time", "time_s": 10.0},
        "algorithm": [
            {"kind": "gossip", "optimizer": {"kind": "sgd", "learning_rate": 0.1}},
            {"kind": "a2cid2"},
        ],
    }
    return {key: value for key, value in (base | changes).items() if value is not None}


def rejected_keys(source: dict, **options) -> tuple[str, ...]:
    with pytest.raises(InvalidInputs) as caught:
        load_spec(source, **options)
    return caught.value.names


def set_(*overrides: str, **changes) -> Spec:
    return load_spec(tables(**changes), overrides=overrides)


# -- the grammar -----------------------------------------------------------------------------------


@pytest.mark.slow
def test_every_topology_protocol_and_stop_is_reachable():
    for kind in TOPOLOGIES:
        assert load_spec(tables(topology={"kind": kind, "n": 8})).topology_of(0).n == 8
    for kind, cls in PROTOCOLS.items():
        needs = {"path": "trace.npz"} if kind == "recorded" else {}
        protocols = load_spec(tables(protocol={"kind": kind} | needs)).protocols()
        assert all(isinstance(protocol, cls) for protocol in protocols.values())
    for kind, needs in {"time": {"time_s": 3}, "gradients": {"gradients": 50}}.items():
        assert load_spec(tables(stop={"kind": kind} | needs)).experiment().stop == STOPS[kind](
            **needs
        )


@pytest.mark.slow
@pytest.mark.parametrize("kind", PROBLEMS)
def test_every_problem_is_reachable(kind, tmp_path):
    (tmp_path / "samples.svm").write_text("1 1:2\n-1 1:3\n" * 2)
    needs = {"quadratic": {"d": 2}, "libsvm": {"path": str(tmp_path / "samples.svm")}}
    (tmp_path / "samples.csv").write_text("x,y\n" + "2,a\n3,b\n" * 4)
    needs["csv"] = {"path": str(tmp_path / "samples.csv")}
    spec = load_spec(tables(problem={"kind": kind} | needs.get(kind, {})))
    problem = spec.problem_of(0)
    assert (problem.n_workers, problem.dtype) == (4, spec.dtype)


@pytest.mark.slow
def test_every_algorithm_is_reachable_with_every_number_it_takes():
    for kind, cls in ALGORITHMS.items():
        arguments = inspect.signature(cls).parameters.items()
        numbers = {
            name: 0.25 for name, argument in arguments if "float" in str(argument.annotation)
        }
        if kind == "demo":  # Its other numbers belong to its outer optimizer.
            numbers = {"error_feedback": 0.25}
        wanted = [{"name": "wanted", "kind": kind, **numbers}]
        if kind == "dfa":
            wanted.append({"name": "control", "kind": kind, "feedback": {"kind": "shallow"}})
        algorithm = load_spec(tables(algorithm=wanted)).algorithms["wanted"]
        assert type(algorithm) is cls
        assert {name: getattr(algorithm, name) for name in numbers} == numbers


def test_every_field_of_record_is_reachable_but_states():
    """A run folder keeps no states, so a spec cannot ask for them."""
    values = {
        "count": 3,
        "spacing": "log",
        "evaluate": False,
        "trace": False,
        "target": 0.5,
        "target_metric": "loss",
        "target_direction": "below",
        "gradient_norm": False,
        "workers": 2,
        "final": "model",
    }
    assert load_spec(tables(record=values)).experiment().record == Record(**values)
    assert load_spec(tables(record={"times_s": [1, 2.5]})).experiment().record == Record(
        times_s=(1.0, 2.5)
    )
    assert load_spec(tables(record={"events": [1, 2]})).experiment().record == Record(events=(1, 2))
    named = {field.name for field in dataclasses.fields(Record)}
    assert named - set(values) - {"times_s", "events"} == {"states"}
    assert rejected_keys(tables(record={"states": True})) == ("record.states",)


def test_what_may_be_left_out():
    spec = load_spec(tables())
    assert (spec.seed, spec.seeds, spec.experiment().record) == (0, 1, Record())
    assert spec.protocols() == {name: PROTOCOLS["poisson"]() for name in ("gossip", "a2cid2")}
    assert set_("protocol.gradients_per_s=2").protocols()["gossip"].gradients_per_s == 2
    assert load_spec(tables(algorithm={"kind": "dadao"})).algorithm_names() == ["dadao"]


def test_a_spec_is_frozen_and_its_source_left_as_it_was():
    source = tables(smoke={"topology": {"n": 8}})
    before = tomli_w.dumps(source)
    spec = load_spec(source, overrides=["algorithm.alpha=0.3", "topology.n=6"], smoke=True, seeds=3)
    assert tomli_w.dumps(source) == before
    for thing, name in ((spec, "seed"), (spec.topology, "n")):
        with pytest.raises(dataclasses.FrozenInstanceError):
            setattr(thing, name, 3)


@pytest.mark.slow
@given(
    n=st.integers(2, 40),
    seed=st.integers(0, 2**31 - 200),
    seeds=st.integers(1, 100),
    time_s=st.floats(1e-6, 1e9),
    times_s=st.none()
    | st.lists(st.floats(1e-9, 1e6), min_size=1, max_size=4, unique=True).map(sorted),
    learning_rate=st.just(0.0) | st.floats(1e-30, 1e3),
    alpha=st.none() | st.floats(1e-30, 1),
    dtype=st.none() | st.sampled_from(["float32", "float64"]),
    name=st.from_regex(r"[A-Za-z0-9][A-Za-z0-9._-]{0,20}", fullmatch=True),
)
@settings(max_examples=20, deadline=None)
def test_a_spec_survives_toml(n, seed, seeds, time_s, times_s, learning_rate, alpha, dtype, name):
    """The spec.toml of a run folder describes exactly what ran."""
    given_tables = tables(
        name=name,
        seed=seed,
        seeds=seeds,
        topology={"kind": "star", "n": n},
        problem={"kind": "quadratic", "d": 2} | ({"dtype": dtype} if dtype else {}),
        stop={"kind": "time", "time_s": time_s},
        record={"times_s": times_s} if times_s else {},
        algorithm=[
            {"kind": "gossip", "name": f"{name}1", "optimizer": {"learning_rate": learning_rate}},
            {"kind": "a2cid2"} | ({"alpha": alpha} if alpha else {}),
        ],
    )
    spec = load_spec(given_tables)
    again = validate(tomllib.loads(tomli_w.dumps(spec.as_dict())))
    assert again == spec
    assert again.seed_range == range(seed, seed + seeds)


@pytest.mark.slow
@pytest.mark.parametrize("name", packaged("experiments"))
def test_packaged_experiments_are_valid(name):
    """``--smoke`` must be smaller in workers, seeds, time or gradients."""
    import_plugins_of(name)
    full, smoke = load_spec(name), load_spec(name, smoke=True)
    length = "time_s" if full.stop.kind == "time" else full.stop.kind
    if smoke.stop.kind == full.stop.kind:
        size, smaller = (
            spec.topology.n * spec.seeds * getattr(spec.stop, length) for spec in (full, smoke)
        )
        assert smaller < size
    else:
        assert smoke.stop.gradients < 20


def test_seeds_drive_all_draws_but_those_of_a_table_with_its_own_seed():
    assert load_spec(tables(seed=5, seeds=3), seeds=2).seed_range == range(5, 7)
    random = {"kind": "random_regular", "n": 8, "degree": 3}
    spec = load_spec(tables(topology=random, seeds=2))
    assert (spec.topology_of(0).edges != spec.topology_of(1).edges).any()
    fixed = load_spec(
        tables(topology=random | {"seed": 1}, problem={"kind": "quadratic", "d": 3, "seed": 0})
    )
    assert (fixed.topology_of(0).edges == spec.topology_of(1).edges).all()


def test_an_algorithm_of_the_users_own_module_needs_none_of_our_imports(monkeypatch):
    """The base class's annotations are resolved in its own module, whatever the
    algorithm's module imports.
    """
    names = {"__name__": "elsewhere"}
    code = (
        "import decentral\n\n@decentral.pytree\nclass Own(decentral.Algorithm):\n    "
        "part: float = 0.5\n"
    )
    exec(compile(code, "elsewhere.py", "exec", dont_inherit=True), names)
    monkeypatch.setitem(ALGORITHMS, "own", names["Own"])
    own = load_spec(
        tables(algorithm={"kind": "own", "part": 0.25, "feedback": {"kind": "backprop"}})
    )
    assert own.algorithms["own"].part == 0.25
    assert isinstance(own.algorithms["own"], decentral.Algorithm)


# -- invalid specs ---------------------------------------------------------------------------------


def test_everything_that_is_wrong_at_once():
    wrong = tables(
        name="a b",
        seed=-1,
        seeds=0,
        color="red",
        topology={"kind": "ring", "n": 0, "m": 3},
        problem={"kind": "quadratic", "dim": 3},
        stop={"kind": "time", "time_s": 0},
        protocol={"kind": "poisson", "gradients_per_s": -1},
        record={"count": 0},
        algorithm=[
            {"kind": "gossip", "alhpa": 0.5},
            {"kind": "a2cid2", "order": "sd"},
            {"kind": "adao"},
        ],
    )
    assert sorted(rejected_keys(wrong)) == sorted(
        [
            "color",
            "name",
            "seed",
            "seeds",
            "topology.m",
            "topology.n",
            "problem.dim",
            "stop.time_s",
            "protocol.gradients_per_s",
            "record.count",
            "algorithm.gossip.alhpa",
            "algorithm.a2cid2.order",
            "algorithm.adao.kind",
        ]
    )


NAN = float("nan")


def gossip(**keys) -> dict:
    return {"algorithm": [{"kind": "gossip", **keys}]}


@pytest.mark.parametrize(
    ("changes", "rejected"),
    [
        # near misses
        ({"topolgy": {"kind": "ring"}}, raises_invalid("topolgy", "'topology'")),
        (
            {"topology": {"kind": "rng", "n": 4}},
            raises_invalid("topology.kind", "'ring'", got="rng"),
        ),
        (
            {"topology": {"kind": "torus", "n": 4, "row": 2}},
            raises_invalid("topology.row", "'torus'", "'rows'"),
        ),
        ({"record": {"spacing": "lag"}}, raises_invalid("record.spacing", "'log'", got="lag")),
        (
            {"algorithm": [{"kind": "acid"}]},
            raises_invalid("algorithm.acid.kind", "'a2cid2'", got="acid"),
        ),
        (gossip(alhpa=1.0), raises_invalid("algorithm.gossip.alhpa", "'gossip'", "'alpha'")),
        (
            gossip(optimizer={"kind": "sdg"}),
            raises_invalid("algorithm.gossip.optimizer.kind", got="sdg"),
        ),
        (
            gossip(optimizer={"momentun": 1}),
            raises_invalid("algorithm.gossip.optimizer.momentun", "'momentum'"),
        ),
        # types are strict
        ({"topology": {"kind": "ring", "n": "16"}}, raises_invalid("topology.n", got="16")),
        ({"topology": {"kind": "ring", "n": True}}, raises_invalid("topology.n", got=True)),
        ({"topology": {"kind": "ring", "n": 4.0}}, raises_invalid("topology.n", got=4.0)),
        (
            {"record": {"trace": 1}},
            raises_invalid("record.trace", got=1),
        ),
        ({"topology": 3}, raises_invalid("topology", got=3)),
        ({"topology": {"kind": 3, "n": 4}}, raises_invalid("topology.kind", got=3)),
        ({"stop": {"kind": "time", "time_s": "10"}}, raises_invalid("stop.time_s", got="10")),
        ({"record": {"times_s": 3}}, raises_invalid("record.times_s", got=3)),
        ({"record": {"times_s": [1, "2"]}}, raises_invalid("record.times_s.1", got="2")),
        (
            {"problem": {"kind": "quadratic", "d": 3, "dtype": 64}},
            raises_invalid("problem.dtype", got=64),
        ),
        ({"seed": 1.0}, raises_invalid("seed", got=1.0)),
        ({"name": 3}, raises_invalid("name", got=3)),
        ({"algorithm": 3}, raises_invalid("algorithm", "[[algorithm]]", *ALGORITHMS)),
        ({"algorithm": [3]}, raises_invalid("algorithm.0", got=3)),
        (gossip(name=3), raises_invalid("algorithm.0.name", got=3)),
        (gossip(optimizer=True), raises_invalid("algorithm.gossip.optimizer", got=True)),
        (gossip(optimizer={"kind": 3}), raises_invalid("algorithm.gossip.optimizer.kind", got=3)),
        (
            gossip(optimizer={"learning_rate": True}),
            raises_invalid("algorithm.gossip.optimizer.learning_rate", got=True),
        ),
        # what is missing
        ({"name": None}, raises_invalid("name", got=None)),
        ({"topology": None}, raises_invalid("topology.kind", "barbell")),
        ({"topology": {"kind": "ring"}}, raises_invalid("topology.n", "'ring'")),
        ({"algorithm": None}, raises_invalid("algorithm", "[[algorithm]]")),
        ({"algorithm": [{"alpha": 1.0}]}, raises_invalid("algorithm.0.kind", "a2cid2", "a2cid2")),
        # values
        ({"topology": {"kind": "ring", "n": -4}}, raises_invalid("topology.n", got=-4)),
        ({"topology": {"kind": "hypercube", "n": 12}}, raises_invalid("topology.n", got=12)),
        (
            {"topology": {"kind": "erdos_renyi", "n": 6, "probability": 0.01}},
            raises_invalid("topology", 6, 0, 1),
        ),
        (
            {"topology": {"kind": "erdos_renyi", "n": 6, "probability": NAN}},
            raises_invalid("topology.probability", got=float("nan")),
        ),
        (
            {"protocol": {"exchanges_per_time_unit": float("inf")}},
            raises_invalid("protocol.exchanges_per_time_unit", got=float("inf")),
        ),
        ({"stop": {"kind": "time", "time_s": 1e300}}, raises_invalid("stop.time_s", 0, got=1e300)),
        ({"stop": {"kind": "gradients", "gradients": 0}}, raises_invalid("stop.gradients", got=0)),
        ({"record": {"times_s": [1], "events": [1]}}, raises_invalid("record", "times_s")),
        ({"seed": 2**31}, raises_invalid("seed", 2147483647, got=2147483648)),
        ({"seed": 2**31 - 1, "seeds": 2}, raises_invalid("seeds", 2, 31, 1, 2147483648)),
        ({"name": "../up"}, raises_invalid("name", got="../up")),
        ({"name": "a" * 101}, raises_invalid("name", 100)),
        (gossip(name="a/b"), raises_invalid("algorithm.name", got="a/b")),
        (
            {"algorithm": [{"kind": "gossip", "name": "A"}, {"kind": "gossip", "name": "a"}]},
            raises_invalid("algorithm.a", 2),
        ),
        (
            gossip(optimizer={"learning_rate": -1}),
            raises_invalid("algorithm.gossip.optimizer.learning_rate", got=-1),
        ),
    ],
)
def test_one_problem_is_one_line_with_name_value_and_what_is_allowed(changes, rejected):
    with rejected as caught:
        load_spec(tables(**changes))
    assert len(caught.value.problems) == 1


def test_the_graph_that_is_looked_at_is_the_run_s_own():
    """This random graph is disconnected for some seeds, so whether a spec is valid
    depends on its seed.
    """
    sparse = {"kind": "erdos_renyi", "n": 12, "probability": 0.2}
    connected = []
    for seed in range(12):
        with contextlib.suppress(InvalidInputs):
            connected.append(
                (seed, load_spec(tables(topology=sparse, seed=seed)).topology_of(seed))
            )
    assert 0 < len(connected) < 12
    for seed, graph in connected:
        assert (
            load_spec(tables(topology=sparse | {"seed": seed})).topology_of(0).edges == graph.edges
        ).all()


# -- files -----------------------------------------------------------------------------------------


def test_files_are_utf_8_and_packaged_ones_are_found_by_name(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # from anywhere
    assert find_spec("dadao/star300").name == "star300.toml"
    assert find_spec("experiments/quickstart.toml") == find_spec("quickstart")
    file = tmp_path / "quickstart"
    file.write_bytes(("# χ₁ of the ring\n" + tomli_w.dumps(tables())).encode())
    assert load_spec("quickstart") == load_spec(tables())  # The user's file takes precedence.
    for content in (b"name = ", b"\xff\xff"):
        file.write_bytes(content)
        with raises_invalid("SPEC", got=str(file)):
            load_spec(file)
    for name, rejected in (
        ("quikstart", raises_invalid("SPEC", "'quickstart'", got="quikstart")),
        ("star300", raises_invalid("SPEC", "'dadao/star300'", got="star300")),
        (".", raises_invalid("SPEC", got=".")),
    ):
        with rejected:
            find_spec(name)


# -- overrides and smoke ---------------------------------------------------------------------------


def test_an_override_is_a_dotted_key_and_a_toml_value_or_a_bare_word():
    for text, key, value in (
        ("topology.n = 64", "topology.n", 64),
        ("record.evaluate=false", "record.evaluate", False),
        ("topology.kind=star", "topology.kind", "star"),
        ("topology.kind='star'", "topology.kind", "star"),
        ("record.times_s=[1, 2.5]", "record.times_s", [1, 2.5]),
        ("stop={kind='gradients', gradients=5}", "stop", {"kind": "gradients", "gradients": 5}),
        ("name=two words", "name", "two words"),
        ("name=7th", "name", "7th"),
        ("algorithm.alpha=nan", "algorithm.alpha", pytest.approx(NAN, nan_ok=True)),
    ):
        assert parse_override(text) == (key, value)
    for text in (
        "topology.n",
        "=3",
        "topology..n=3",
        "topology.n=[3",
        "name=",
        'name="a',
        "name=1\nseed=2",
        "a=b=c",
        "smoke.seeds=3",
    ):
        with pytest.raises(InvalidInput, check=lambda error: error.name.startswith("--set")):
            parse_override(text)


def test_overrides_of_tables_and_algorithms():
    assert set_("record.count=7").record.count == 7  # makes the table it needs
    assert set_("topology.n=6", "topology.n=8").topology.n == 8
    everyone = set_("algorithm.optimizer.learning_rate=0.5", "algorithm.alpha=0.25")
    assert [(one.optimizer["learning_rate"], one.alpha) for one in everyone.algorithm] == [
        (0.5, 0.25)
    ] * 2
    assert set_("algorithm.lr=0.5", "algorithm.alpha=0.25") == everyone
    one = set_("algorithm.a2cid2.eta=0.125", "algorithm.gossip.optimizer.learning_rate=0.5")
    assert (one.algorithm[1].eta, one.algorithm[1].optimizer) == (0.125, None)
    assert one.algorithm[0].optimizer == {"kind": "sgd", "learning_rate": 0.5}
    twins = [{"kind": "gossip", "name": name} for name in ("lr-0.1", "lr-0.1.b", "gossip")]
    spec = set_("algorithm.lr-0.1.alpha=0.1", "algorithm.lr-0.1.b.alpha=0.2", algorithm=twins)
    # Algorithms are selected by their given names.
    assert [table.alpha for table in spec.algorithm] == [0.1, 0.2, None]


@pytest.mark.parametrize(
    ("override", "rejected"),
    [
        ("topology.n.x=3", raises_invalid("--set topology.n.x", got=3)),
        ('topology.n="6"', raises_invalid("topology.n", got="6")),
        ("algorithm.gosip.alpha=1.0", raises_invalid("algorithm.gossip.gosip")),
        (
            "algorithm.gosip.alpha=1.0",
            raises_invalid("algorithm.gosip", "algorithm.NAME.X", "'gossip'"),
        ),
        ("algorithm.gossip=1.0", raises_invalid("--set algorithm.gossip", "algorithm.NAME.X")),
        ("algorithm.eta=0.1", raises_invalid("algorithm.gossip.eta", "'gossip'")),
    ],
)
def test_overrides_that_lead_nowhere(override, rejected):
    with rejected:
        set_(override)


def test_smoke_applies_its_overrides_before_all_others():
    for smoke in (
        {"seeds": 2, "topology": {"n": 6}, "algorithm": {"gossip": {"alpha": 0.25}}},
        {"seeds": 2, "topology.n": 6, "algorithm.gossip.alpha": 0.25},
    ):
        source = tables(smoke=smoke, seeds=5)
        small, full = load_spec(source, smoke=True), load_spec(source)
        assert (small.seeds, small.topology.n, small.algorithm[0].alpha) == (2, 6, 0.25)
        assert (full.seeds, full.topology.n, full.algorithm[0].alpha) == (5, 4, None)
        assert small.algorithm[1] == full.algorithm[1]
        assert load_spec(source, overrides=["topology.n=5"], smoke=True).topology.n == 5
    # a table with a kind of its own replaces the one that is there
    source = tables(smoke={"stop": {"kind": "gradients", "gradients": 9}})
    assert load_spec(source, smoke=True).experiment().stop.gradients == 9


def test_what_smoke_rejects():
    assert rejected_keys(tables(smoke={"topology": {"m": 6}}), smoke=True) == ("topology.m",)
    for source, rejected in (
        (
            tables(smoke={"algorithm": {"gosip": {"alpha": 1.0}}}),
            raises_invalid("algorithm.gosip", "'gossip'", got={"alpha": 1.0}),
        ),
        (tables(smoke=3), raises_invalid("smoke", got=3)),
        (tables(), raises_invalid("--smoke", "[smoke]")),
    ):
        with rejected:
            load_spec(source, smoke=True)
    assert read_tables(tables(anything={"goes": [1]})) == tables(anything={"goes": [1]}), (
        "validates nothing"
    )


@pytest.mark.parametrize("kind", [{}, {"file": "wan_five", "flops_per_gradient": 1e12}])
def test_the_nic_of_a_server_may_be_unlimited(kind):
    spec = load_spec(tables(cluster=kind | {"server_nic_bytes_per_s": float("inf")}))
    assert tomllib.loads(tomli_w.dumps(spec.as_dict()))["cluster"][
        "server_nic_bytes_per_s"
    ] == float("inf")


def test_a_table_that_is_set_for_all_algorithms_can_then_be_changed_for_one():
    overrides = ['algorithm.optimizer={kind="sgd", learning_rate=0.1}', "algorithm.gossip.lr=0.5"]
    spec = load_spec(tables(), overrides=overrides)
    assert spec.algorithms["gossip"].optimizer.arguments["learning_rate"] == 0.5
    assert spec.algorithms["a2cid2"].optimizer.arguments["learning_rate"] == 0.1


def test_the_grid_of_a_named_algorithm_takes_precedence_even_if_there_is_no_other():
    tune = {"algorithm": {"gossip": {"lr": [0.1, 0.2]}, "lr": [1.0, 2.0]}}
    spec = load_spec(
        tables(algorithm=[{"kind": "gossip", "optimizer": {"kind": "sgd"}}], tune=tune)
    )
    assert spec.experiment().grids() == {"gossip": {"optimizer.learning_rate": [0.1, 0.2]}}
