"""The small problems on which the figures test direct feedback alignment."""

import pytest

import decentral
from paper_figures.optical._toy_networks import coordinates, gcn, recommender

PROBLEMS = {
    "gcn": lambda: gcn(2, hidden=(6, 5)),
    "coordinates": lambda: coordinates(2, side=8, hidden=(6, 5), batch_size=8),
    "recommender": lambda: recommender(2, users=9, items=7, samples=60, embedding=4, hidden=(5,)),
}


@pytest.mark.slow
@pytest.mark.sample("coordinates")
@pytest.mark.parametrize("name", PROBLEMS)
def test_direct_feedback_alignment_lowers_the_loss(name):
    algorithm = decentral.SGD({"kind": "adam", "learning_rate": 0.01}, feedback={"kind": "dfa"})
    graph = decentral.topology.named("complete", n=2)
    result = decentral.simulate(
        PROBLEMS[name](), graph, algorithm, stop=60.0, record=decentral.Record(count=2)
    )
    (loss,) = result.metrics["loss"]
    assert loss[-1] < 0.9 * loss[0]
