"""Recordings of reference implementations, replayed through the real protocols.

``--recorded-dir`` selects other recordings.
"""

import numpy as np
import pytest

from tests.helpers import method_replays
from tests.helpers.paths import DATA


def pytest_generate_tests(metafunc):
    if "path" in metafunc.fixturenames:
        paths = method_replays.files(metafunc.config.getoption("--recorded-dir"))
        metafunc.parametrize("path", paths, ids=[path.stem for path in paths])


@pytest.mark.slow
def test_parameters_and_message_sizes_match_the_reference(path):
    recording = method_replays.load(path)
    settings, arrays = recording
    params, result = method_replays.replay(recording)
    expected = arrays["params"][method_replays.is_observable(recording)]
    expected = np.broadcast_to(expected if expected.ndim == 3 else expected[:, None], params.shape)
    np.testing.assert_allclose(params, expected, rtol=0, atol=1e-8)

    # We do not model the header that MuLoCo adds to each compressed tensor, nor how the recorder
    # packed CHOCO's signs.
    has_own_format = getattr(result.algorithm, "compressor", None) is not None and (
        settings["method"] in ("diloco", "muloco") or "sign" in settings.get("compressor", "")
    )
    if "sent_bytes" in arrays and not has_own_format:
        # A message to a server also carries the 4-byte version of its model, and in HALoS a 1-byte
        # flag for its level.
        header = {"delayed_nesterov": 4, "halos": 5}.get(settings["method"], 0)
        # Push-sum's weight is one more number.
        header += 8 * (settings["method"] == "sgp")
        assert result.info["message_bytes"] == arrays["sent_bytes"] + header


# The following tests cover settings that have no recording here. They take a recording's problem,
# and compute the expected parameters by a plain loop over the reference's rule.


def variant(name, **settings):
    """Return a shipped recording with other settings."""
    recording = method_replays.load(DATA / "methods" / f"{name}.npz")
    return recording._replace(settings=recording.settings | settings)


def assert_replays(recording, **arrays):
    recording = recording._replace(arrays=recording.arrays | arrays)
    params, _ = method_replays.replay(recording)
    expected = recording.arrays["params"][method_replays.is_observable(recording)]
    np.testing.assert_allclose(params, expected.reshape(params.shape), rtol=0, atol=1e-8)


def server_loop(recording, grace_s, update, count=60):
    """Return the arrays of a server that closes a grace window as soon as no further message
    will arrive in it.
    """
    settings, arrays = recording
    gradient, work_s = (
        method_replays.flat_gradient(recording),
        settings["local_steps"] * arrays["step_s"],
    )
    x, due_s = arrays["x0"], work_s.copy()
    starts, params, times_s = [x] * recording.n, [], []
    while len(params) < count:
        window = [worker for worker in np.argsort(due_s) if due_s[worker] <= due_s.min() + grace_s]
        for worker in window:
            own = starts[worker]
            for _ in range(settings["local_steps"]):
                own = own - settings["inner"]["lr"] * gradient(own, worker)
            x = update(x, starts[worker] - own)
            params.append(x)
            times_s.append(due_s[worker])
        for worker in window:
            starts[worker], due_s[worker] = x, times_s[-1] + work_s[worker]
    return {"params": np.array(params), "time_s": np.array(times_s)}


def buffered_momentum(size, rate, beta, nesterov):
    """Return a server's update that takes a momentum step along the sum of every
    ``size`` changes.
    """
    held, momentum = [], 0.0

    def update(x, change):
        nonlocal momentum
        held.append(change)
        if len(held) % size:
            return x
        total = sum(held[-size:])
        momentum = beta * momentum + total
        return x - rate * (total + beta * momentum if nesterov else momentum)

    return update


@pytest.mark.slow
def test_the_notebooks_grace_window_closes_when_no_further_message_will_arrive():
    recording = variant("asyncdiloco_a", sync_method="delayed_sgd", grace_s=0.5)
    assert_replays(
        recording, **server_loop(recording, 0.5, buffered_momentum(4, 0.14 / 4, 0.9, nesterov=True))
    )


@pytest.mark.slow
def test_fedbuff_with_heavy_ball_momentum():
    recording = variant("fedbuff_a", momentum=0.6, exponent=0.0)
    update = buffered_momentum(3, recording.settings["lr"], 0.6, nesterov=False)
    assert_replays(recording, **server_loop(recording, 0.0, update, count=30))


@pytest.mark.slow
def test_sgp_decays_the_model_where_weights_are_not_one():
    recording = variant(
        "sgp_a", inner={"kind": "sgd", "lr": 0.03, "momentum": 0.9, "weight_decay": 0.1}
    )
    gradient, sends_to = (
        method_replays.flat_gradient(recording),
        np.array([[1, 2, 3, 0], [2, 0, 0, 0]] * 5),
    )
    x, w, momentum, params = np.tile(recording.arrays["x0"], (4, 1)), np.ones((4, 1)), 0.0, []
    for targets in sends_to:
        momentum = (
            0.9 * momentum + np.stack([gradient(x[i] / w[i], i) for i in range(4)]) + 0.1 * x / w
        )
        x, w = (x - 0.03 * momentum) / 2, w / 2
        for half in (x, w):
            np.add.at(half, targets, half.copy())
        params.append(x / w)
    assert_replays(recording, sends_to=sends_to, params=np.array(params))


@pytest.mark.slow
def test_choco_with_scaled_signs_mixes_before_it_sends():
    recording = variant("choco_a", compressor="sign", gamma=0.45)
    settings, arrays = recording
    gradient = method_replays.flat_gradient(recording)
    cuts = np.cumsum([np.prod(shape) for shape in settings["shapes"]])[:-1]
    x, public, params = np.tile(arrays["x0"], (4, 1)), np.zeros((4, len(arrays["x0"]))), []
    for _ in range(12):
        x = (
            x
            - 0.05 * np.stack([gradient(x[i], i) for i in range(4)])
            + 0.45 * (arrays["W"] @ public - public)
        )
        tensors = np.split(x - public, cuts, axis=1)
        public = public + np.hstack(
            [np.sign(t) * np.abs(t).mean(1, keepdims=True) for t in tensors]
        )
        params.append(x)
    assert_replays(recording, params=np.array(params))
