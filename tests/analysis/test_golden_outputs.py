"""The analyses, warnings and figures of every protocol's events equal the stored ones."""

import json
from functools import cache

import pytest

from decentral import StopAtTime
from decentral.analysis import pipeline
from decentral.analysis.activity import activity, served, throughput, utilization
from decentral.analysis.fit_cluster import write_cluster
from decentral.analysis.link_load import link_load
from decentral.analysis.optical_units import accounts_of
from decentral.analysis.perfetto import write_perfetto
from decentral.analysis.staleness import staleness
from decentral.analysis.trace_summary import summary_of, trace_table
from decentral.analysis.traffic import bytes_per_link
from decentral.plotting.gantt import gantt_figure
from decentral.plotting.link_load import link_load_figure
from decentral.simulation.diagnostics.poor_mixing import mixing_warning
from tests.helpers import golden
from tests.helpers.outputs import figure_contents, outcome

FAMILIES = sorted({name.partition(",")[0] for name in golden.PROTOCOLS})
CLUSTERS = (
    "ideal",
    "shared half-duplex cards",
    "asymmetric",
    "sites",
    "ties, outages",
    "all faults",
)


@cache
def runs_of(family: str) -> list:
    """Return the protocol, the environment and the outcome of the timeline for each supported
    cell of a family.
    """
    runs = []
    for name in golden.PROTOCOLS:
        for cluster in CLUSTERS if name.partition(",")[0] == family else ():
            asked = outcome(golden.asked, name, golden.CLUSTERS[cluster])
            if "" in asked:
                protocol, environment = asked[""]
                runs.append(
                    (
                        protocol,
                        environment,
                        outcome(protocol.timeline, environment, StopAtTime(12.0), 1),
                    )
                )
    return runs


def traces_of(family: str) -> list:
    return [
        (protocol, environment, run[""])
        for protocol, environment, run in runs_of(family)
        if "" in run
    ]


@pytest.mark.parametrize("family", FAMILIES)
def test_expected_rates_and_warnings(family, golden_output):
    def expectations(environment):
        names = ["gradients_per_s", "time_unit_s", "exchanges_per_s"]
        rates = {name: getattr(environment, name) for name in names}
        if environment.exchanges_overlap is not None and environment.worst is None:
            names = [
                "gradient_times",
                "delays",
                "weights",
                "mean_weight",
                "chi_1",
                "chi_2",
                "effective_delay",
            ]
            rates |= {name: getattr(environment.delayed, name) for name in names}
        return rates

    golden_output(
        {
            "expected": [
                outcome(expectations, environment) for _, environment, _ in runs_of(family)
            ],
            "timeline": [run | {"": None} for _, _, run in runs_of(family)],
            "mixing": [
                mixing_warning(trace, [environment], protocol) or "no warning"
                for protocol, environment, trace in traces_of(family)
            ],
        }
    )


@pytest.mark.parametrize("family", FAMILIES)
def test_analyses(family, golden_output):
    def analyzed(protocol, environment, trace):
        analyses = [summary_of, activity, served, utilization, throughput, staleness]
        if trace.has_stages:
            analyses += [pipeline.delays, pipeline.batch_ends_s, pipeline.in_flight]
        return {analysis.__name__: outcome(analysis, trace) for analysis in analyses} | {
            "traffic": outcome(bytes_per_link, trace, 700, 1300),
            "link_load": outcome(link_load, trace, protocol, environment),
            "optical_units": accounts_of(trace, [environment]),
            "table": str(trace_table({"run": trace})),
        }

    golden_output([analyzed(*run) for run in traces_of(family)])


@pytest.mark.parametrize("family", FAMILIES)
def test_figures_and_files(family, golden_output, tmp_path):
    def fitted(trace, path):
        write_cluster(trace, path)
        return "\n".join(line for line in path.read_text().splitlines() if not line.startswith("#"))

    outputs = []
    for index, (protocol, environment, trace) in enumerate(traces_of(family)[1::5]):
        write_perfetto({"run": trace}, tmp_path / "trace.json")
        load = link_load(trace, protocol, environment)
        outputs.append(
            {
                "gantt": figure_contents(gantt_figure(trace, until_s=9.0, message_bytes=700)),
                "links": figure_contents(link_load_figure(load, list("abcdef")))
                if load.source.size
                else None,
                "perfetto": json.loads((tmp_path / "trace.json").read_text()),
                "cluster": outcome(fitted, trace, tmp_path / f"{index}.toml"),
            }
        )
    golden_output(outputs)
