"""Every finding about a run is issued once and reaches ``result.warnings``, on every route."""

import re
import warnings

import pytest

import decentral
from decentral import Cluster, RunWarning
from decentral.errors import warn
from decentral.problem import quadratic
from tests.helpers.paths import ROOT

SGD = {"kind": "sgd", "learning_rate": 0.1}


@decentral.pytree
class Doubtful(decentral.Gossip):
    def resolve(self, problem, environment):
        warn("a doubt")
        return super().resolve(problem, environment)


def recorded(function, *arguments, **options):
    with warnings.catch_warnings(record=True, action="always") as caught:
        value = function(*arguments, **options)
    own = [warning for warning in caught if issubclass(warning.category, RunWarning)]
    assert {warning.filename for warning in own} == {__file__}
    return value, [str(warning.message) for warning in own]


@pytest.mark.slow
def test_the_findings_of_all_moments_are_issued_once_and_kept():
    algorithm = Doubtful({"kind": "sgd", "learning_rate": 0.0}, compressor="sign")
    cluster = Cluster(links=decentral.Links(latency_s=100.0))
    result, issued = recorded(
        decentral.simulate,
        quadratic(n=3, d=2),
        "ring",
        algorithm,
        "rendezvous",
        cluster=cluster,
        stop=3.0,
    )
    assert issued == list(result.warnings)
    for words in ("a doubt", "is applied to whole models", "before its first communication"):
        assert sum(words in message for message in issued) == 1


def test_only_one_function_of_the_package_issues_warnings():
    call = re.compile(r"warnings\.warn\(")
    assert [
        path.name for path in (ROOT / "decentral").rglob("*.py") if call.search(path.read_text())
    ] == ["run_warnings.py"]


@pytest.mark.slow
def test_a_warning_about_a_table_is_issued_once_and_kept(tmp_path):
    algorithm = {"kind": "gossip", "optimizer": SGD | {"nesterov": True}}
    problem = {"kind": "quadratic", "d": 2}
    ring = {"kind": "ring", "n": 3}
    stop = {"kind": "time", "time_s": 9.0}
    spec = {
        "name": "tiny",
        "problem": problem,
        "topology": ring,
        "stop": stop,
        "algorithm": [algorithm],
    }
    results = [recorded(decentral.simulate, problem, ring, algorithm, stop=stop)]
    comparisons = [
        recorded(decentral.compare, problem, ring, [algorithm], stop=stop),
        recorded(decentral.run, spec, out=tmp_path, plot=False),
    ]
    results += [(comparison[0], issued) for comparison, issued in comparisons]
    for result, (message,) in results:
        assert "nesterov" in message
        assert result.warnings == (message,)


@pytest.mark.slow
def test_an_extended_run_drops_the_findings_about_its_earlier_events():
    with pytest.warns(RunWarning, match="no worker computed"):
        short = decentral.simulate(quadratic(n=3, d=2), "ring", decentral.Gossip(SGD), stop=0.01)
    assert short.warnings
    assert not decentral.resume(short, stop=9.0).warnings
