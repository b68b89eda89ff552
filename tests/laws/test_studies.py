"""After any changes and interruptions, a folder has the results of one fresh call."""

import contextlib
import dataclasses
import errno
import itertools
import random
import re
import warnings

import pytest

import decentral
from decentral.errors import RestartWarning
from tests.helpers.laws import ALL, DUAL, LEARNING_RATE, draw_run
from tests.helpers.reuse import assert_same_study, before_file_operations, record_evaluations

pytestmark = pytest.mark.slow

RATES = (LEARNING_RATE, LEARNING_RATE / 2, LEARNING_RATE / 4)
STOPS_S = (7.3, 14.6, 21.7)


@dataclasses.dataclass(frozen=True)
class Request:
    """What a call asks for. The methods are given by their learning rates."""

    rates: dict[str, float]
    seeds: tuple[int, ...] = (0, 1)
    stop_s: float = STOPS_S[0]

    def changed(self, change: str, rng: random.Random) -> "Request":
        if change == "more seeds":
            return dataclasses.replace(self, seeds=(*self.seeds, max(self.seeds) + 1))
        if change == "fewer seeds":
            return dataclasses.replace(self, seeds=self.seeds[:-1] or self.seeds)
        if change == "stop":
            return dataclasses.replace(self, stop_s=rng.choice(sorted({*STOPS_S} - {self.stop_s})))
        if change == "edit":
            rate = rng.choice(sorted({*RATES} - {self.rates["ours"]}))
            return dataclasses.replace(self, rates=self.rates | {"ours": rate})
        rates = {"ours": self.rates["ours"]}
        return dataclasses.replace(
            self, rates=rates if "other" in self.rates else {"other": 2 * LEARNING_RATE} | rates
        )


def requests(rng: random.Random) -> list[Request]:
    """Return a first request, and those after each kind of change and some further ones."""
    kinds = ["more seeds", "fewer seeds", "stop", "edit", "method"]
    changes = rng.sample([*kinds, "stop", *rng.sample(kinds, 2)], 8)
    sequence = [Request({"ours": RATES[0]})]
    for change in changes:
        sequence.append(sequence[-1].changed(change, rng))
    return sequence


def interrupt(call, rng: random.Random) -> None:
    """Start a call, and end it at a random file operation with Ctrl-C, a full disk or a kill."""
    last = rng.randrange(40)
    # No handler of the package sees SystemExit, as with SIGKILL.
    error = rng.choice([KeyboardInterrupt(), OSError(errno.ENOSPC, "No space"), SystemExit()])
    count = itertools.count()

    def fail():
        number = next(count)
        if number == last or (number > last and not isinstance(error, KeyboardInterrupt)):
            raise error

    endings = KeyboardInterrupt, SystemExit, OSError, decentral.DecentralError
    with before_file_operations(fail), contextlib.suppress(*endings):
        call()


def check_sequence(call, folder, draw, monkeypatch, capsys):
    """Apply random requests to a folder with ``call(request, folder)``, and check each outcome."""
    monkeypatch.setattr("decentral.experiment.run.write_figures", lambda results: [])
    computed = record_evaluations(monkeypatch)
    rng = random.Random(f"{draw.seed} {draw.method}")
    reached_s = {}  # How far each rate and seed has been computed by a finished call.
    for number, request in enumerate(requests(rng)):
        computed.clear()
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            if number and rng.random() < 0.5:
                interrupt(lambda request=request: call(request, folder), rng)
                assert decentral.load(folder)
            grown = call(request, folder)
        output = capsys.readouterr().err
        print(request, output)
        is_explained = re.search("earlier stop|again up to", output) or any(
            issubclass(warning.category, RestartWarning) for warning in caught
        )
        repeated = [
            (name, seed, time_s)
            for name, seed, time_s in computed
            if time_s <= reached_s.get((request.rates[name], seed), -1)
        ]
        assert is_explained or not repeated
        for key in itertools.product(request.rates.values(), request.seeds):
            reached_s[key] = max(reached_s.get(key, 0), request.stop_s)
        fresh = call(request, folder.with_name(f"fresh_{number}"))
        assert_same_study(grown, fresh)
        assert_same_study(decentral.load(folder), fresh)
        computed.clear()
        call(request, folder)
        assert not computed


@pytest.mark.law(ALL - DUAL - {"adom", "dadao", "dfa"}, count=1)
def test_a_comparison_that_grows_equals_a_fresh_one(draw, tmp_path, monkeypatch, capsys):
    run, _ = draw_run(draw).accepted(stop=STOPS_S[0], seeds=5)
    problem = run.problem

    def call(request, folder):
        methods = {
            name: (run.with_optimizer(learning_rate=rate).algorithm, run.protocol)
            for name, rate in request.rates.items()
        }
        options = {"cluster": run.cluster, "executor": run.executor, "record": {"count": 2}}
        return decentral.compare(
            problem,
            run.graph,
            methods,
            stop=request.stop_s,
            seeds=request.seeds,
            out=folder,
            **options,
        )

    check_sequence(call, tmp_path / "study", draw, monkeypatch, capsys)


@pytest.mark.law({"gossip", "a2cid2", "dpsgd", "local_sgd", "sgd"}, count=1)
@pytest.mark.parametrize(
    "axes",
    [
        {"cluster.speed_sigma": [0.1, 0.3]},
        pytest.param({"topology.n": [3, 4]}, marks=pytest.mark.xslow),
    ],
    ids=["batched", "alone"],
)
def test_a_sweep_that_grows_equals_a_fresh_one(draw, axes, tmp_path, monkeypatch, capsys):
    def call(request, folder):
        spec = {
            "name": "study",
            "topology": {"kind": "ring", "n": 4},
            "problem": {"kind": "quadratic", "d": 3, "noise": 0.3},
            "stop": request.stop_s,
            "record": {"count": 2},
            "algorithm": [
                {"name": name, "kind": draw.method, "optimizer": rate}
                for name, rate in request.rates.items()
            ],
        }
        decentral.sweep(spec, axes, seeds=len(request.seeds), out=folder)
        return decentral.load(folder)

    check_sequence(call, tmp_path / "study", draw, monkeypatch, capsys)
