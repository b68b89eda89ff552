"""Gloo's handshake and ring order, the lockstep warning, and the comparison with
measured step times.
"""

import json
import re

import delayed_links
import numpy as np
import pytest
import timing

from decentral import AllReduce, Cluster, Federated, Links, Rendezvous, Server, StopAtGradients
from decentral.cluster import LinkTable, LogNormal, NodeLinks, TableLinks
from decentral.topology import named
from tests.helpers.timelines import timeline


def events(protocol, cluster, stop=100):
    sizes = {"message_bytes": 100, "model_bytes": 100}
    return timeline(
        protocol, named("complete", n=4), cluster, stop, patterns=(protocol.pattern,), **sizes
    )


def test_a_handshake_adds_the_opposite_latency_and_keeps_the_tcp_rate():
    links = TableLinks(((0.0, 1.0), (3.0, 0.0)), handshake=True, tcp_window_bytes=400.0)
    table = LinkTable.between(links, [0, 1], [1, 0], message_bytes=100, seed=0)
    assert table.latency_ns.tolist() == [4e9, 4e9]
    assert table.transmission_ns.tolist() == [1e9, 1e9]


@pytest.mark.parametrize(("collective", "links_per_nic"), [("ring", 1), ("ring_by_rank", 2)])
def test_a_ring_over_alternating_sites(collective, links_per_nic):
    links = NodeLinks(
        placement=(0, 1, 0, 1), nic_bytes_per_s=25.0, inter_latency_s=0.25, handshake=True
    )
    trace = events(AllReduce(collective=collective), Cluster(links=links))
    assert trace.time_s[0] == 1 + 6 * (links_per_nic + 2 * 0.25)


@pytest.mark.parametrize("stop", [100, StopAtGradients(48)])
@pytest.mark.parametrize("protocol", [Server(), Federated(local_steps=1)])
def test_clients_in_lockstep_are_reported_and_the_remedy_works(protocol, stop):
    with pytest.warns(UserWarning, match="lockstep"):
        identical = events(protocol, Cluster(links=Links(nic_bytes_per_s=100.0)), stop)
    spread = events(
        protocol, Cluster(links=Links(nic_bytes_per_s=100.0, jitter="log_normal")), stop
    )
    rates = [trace.gradients_of_workers.sum() / trace.time_s[-1] for trace in (identical, spread)]
    assert rates[1] > 1.2 * rates[0]


@pytest.mark.parametrize("sigma", [0.01, 0.02])
def test_a_little_noise_does_not_hide_lockstep(sigma):
    with pytest.warns(UserWarning, match="lockstep"):
        events(Server(), Cluster(LogNormal(sigma=sigma), links=Links(nic_bytes_per_s=100.0)))


@pytest.mark.parametrize(
    "cluster",
    [
        Cluster(links=Links(nic_bytes_per_s=1e5)),
        Cluster(links=Links(nic_bytes_per_s=50.0, duplex="half")),
        Cluster(links=Links(nic_bytes_per_s=100.0), server_nic_bytes_per_s=400.0),
        Cluster(LogNormal(), links=Links(nic_bytes_per_s=100.0)),
        Cluster(LogNormal(sigma=0.09), links=Links(nic_bytes_per_s=300.0)),
    ],
    ids=["fast network", "always busy", "fast server", "random compute", "enough noise"],
)
def test_lockstep_is_not_reported_if_it_costs_little(cluster, recwarn):
    events(Server(), cluster, 300)
    assert not recwarn


@pytest.mark.slow
def test_a_file_of_measurements_is_scored(tmp_path, capsys):
    names = {"ddp_wan_small", "ddp_sites_interleaved", "ring_wan_small", "ring_wan_small_early"}
    names |= {"acid_slower_link", "acid_straggler", "server"}
    rows = [vars(scenario) for scenario in timing.read_scenarios() if scenario.name in names]
    path = tmp_path / "measured.json"
    path.write_text(json.dumps({"scenarios": rows}))
    timing.main([str(path)])
    assert re.search(r"\nmean error \d\.\d%, 6 of 7 within 10%\n$", capsys.readouterr().out)


@pytest.mark.slow
def test_simulated_step_times_match_real_programs():
    scores = [timing.score_scenario(scenario) for scenario in timing.read_scenarios()]
    assert {score.scenario.name for score in scores if score.in_lockstep} == {
        "server",
        "server_long",
    }
    errors = [abs(score.error) for score in scores if not score.in_lockstep]
    assert sum(error <= 0.1 for error in errors) >= 25
    assert sum(errors) / len(errors) <= 0.07


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario", delayed_links.read_scenarios(delayed_links.GOSSIP), ids=lambda row: row["name"]
)
def test_rendezvous_matches_real_programs_on_delayed_links(scenario):
    released = [run for run in scenario["released_code"] if not run["mode"]]
    live = [
        run for run in scenario["live"] if (run["variant"], run["mode"]) == ("rendezvous", "real")
    ]
    real = delayed_links.measured(released or live)
    protocol = Rendezvous(scenario["rate"], pairing="released" if released else "fair")
    arguments = protocol, named("ring", n=8), delayed_links.cluster_of(scenario), scenario["stop_s"]
    counts = [timeline(*arguments, seed).counts for seed in range(8)]
    gradients = np.mean([count["gradient_commit"] for count in counts])
    exchanges = np.mean([count["exchange_start"] for count in counts])
    assert gradients == pytest.approx(real.gradients.sum(), rel=0.05)
    assert exchanges == pytest.approx(real.exchanges, rel=0.1)


def test_the_ring_matches_open_mpi_and_auto_is_never_slower():
    for scenario in delayed_links.read_scenarios(delayed_links.ALL_REDUCE):
        measured_s, predicted_s = delayed_links.all_reduce_s(scenario, "ring")
        assert predicted_s == pytest.approx(measured_s, rel=0.1)
        measured_s, predicted_s = delayed_links.all_reduce_s(scenario, "default")
        assert predicted_s < measured_s
