"""A misspelled or guessed keyword gets the nearest valid one."""

import pytest

import decentral


@decentral.pytree
class Own(decentral.Algorithm):
    learning_rate: float = 0.1


@pytest.mark.parametrize(
    ("function", "keyword", "meant"),
    [
        (Own, "lr", "learning_rate"),
        (decentral.Gossip, "learning_rate", "optimizer"),
        (decentral.DiLoCo, "local_step", "local_steps"),
        (decentral.protocol.Requirements, "pattern", "patterns"),
        (decentral.Record, "counts", "count"),
        (decentral.Cluster, "fault", "faults"),
        (decentral.Rounds, "mixng", "mixing"),
        (decentral.simulate, "seed", "seeds"),
        (decentral.compare, "graph", "topology"),
        (decentral.problem.quadratic, "n_workers", "n"),
    ],
)
def test_the_nearest_keyword_is_proposed(function, keyword, meant):
    with pytest.raises(
        decentral.InvalidInput, match=f"no argument {keyword} .* Did you mean '{meant}'"
    ):
        function(**{keyword: 1})
