"""The choice of the cases of each law, and the command that repeats a failed case."""

import contextlib
import random
import warnings

import pytest

from tests.helpers.laws import Draw
from tests.helpers.series import in_series


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if marker := metafunc.definition.get_closest_marker("law"):
        draws = _draws(metafunc.config, *marker.args, **marker.kwargs)
        metafunc.parametrize("draw", draws, ids=lambda draw: f"{draw.method}-{draw.seed}")


def _draws(config: pytest.Config, methods, count=3, kept=()) -> list[Draw]:
    seed = config.getoption("--law-seed")
    requested = config.getoption("--law-methods")
    if requested:
        methods = [
            name for name in sorted(methods) if requested == "all" or name in requested.split(",")
        ]
    else:
        # All laws prefer the same methods, so that they share compiled programs.
        methods = sorted(methods, key=lambda name: random.Random(f"{seed} {name}").random())[:count]
    pairs = dict.fromkeys([*((name, seed) for name in methods), *kept])
    return [Draw(*pair) for pair in pairs]


@pytest.fixture(autouse=True)
def _without_warnings_about_runs():
    """Random settings are often poor. The laws that concern warnings read ``result.warnings``."""
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        yield


@pytest.fixture(autouse=True)
def _requested_plan(request: pytest.FixtureRequest):
    """The laws' models are too small to get a serial plan, unless ``--serial`` asks for one."""
    with in_series() if request.config.getoption("--serial") else contextlib.nullcontext():
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Function):
    report = yield
    if report.failed and item.get_closest_marker("law"):
        draw = item.callspec.params["draw"]
        advice = (
            f"make test-laws SEED={draw.seed} METHODS={draw.method} "
            f"PYTEST_ARGS='-k {item.originalname}'\n"
            f'To keep this case, add ("{draw.method}", {draw.seed}) to `kept` in its marker.'
        )
        report.sections.append(("Repeat this case", advice))
    return report
