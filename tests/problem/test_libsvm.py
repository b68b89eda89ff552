"""LIBSVM files as convex problems."""

import numpy as np
import pytest

import decentral
from decentral.problem import libsvm
from tests.helpers.errors import raises_invalid

FEATURES = np.array([[10.0, 0.0], [0.0, 0.5], [30.0, 2.0], [-5.0, 1.0]])


def written(folder, labels):
    lines = [
        f"{label} 1:{first} 2:{second}"
        for label, (first, second) in zip(labels, FEATURES, strict=True)
    ]
    path = folder / "data.svm"
    path.write_text("\n".join(lines))
    return str(path)


@pytest.mark.slow
def test_least_squares_is_unscaled(tmp_path):
    targets = [0.5, -1.25, 3.0, 2.0]
    problem = libsvm(2, path=written(tmp_path, targets), loss="least_squares")
    np.testing.assert_allclose(problem.optimum, np.linalg.lstsq(FEATURES, targets)[0], rtol=1e-12)


@pytest.mark.xslow
@pytest.mark.filterwarnings("ignore::decentral.RunWarning")
def test_logistic_regression_in_a_spec(tmp_path):
    spec = {
        "name": "libsvm",
        "problem": {
            "kind": "libsvm",
            "path": written(tmp_path, [2, 1, 1, 2]),
            "l2": 0.1,
            "l1": 0.01,
        },
        "topology": {"kind": "ring", "n": 2},
        "algorithm": [{"kind": "extra"}],
        "stop": {"kind": "rounds", "rounds": 3},
    }
    result = decentral.run(spec, out=tmp_path / "run", seeds=1, plot=False)["extra"]
    x = np.asarray(result.model())
    losses = np.logaddexp(0, -np.array([1, -1, -1, 1]) * (FEATURES @ x))
    expected = losses.mean() + 0.05 * x @ x + 0.01 * np.abs(x).sum()
    assert result.metrics["loss"][0, -1] == pytest.approx(expected, rel=1e-12)
    longer = decentral.resume(tmp_path / "run", stop=decentral.StopAtRounds(5), plot=False)
    assert longer["extra"].metrics["rounds"][0, -1] == 5


def test_settings_must_suit_the_loss(tmp_path):
    path = written(tmp_path, [1, 2, 3, 4])
    with raises_invalid("problem.loss", "least_squares"):
        libsvm(2, path=path)
    with raises_invalid("problem.l2"):
        libsvm(2, path=path, loss="least_squares", l2=1.0)
