"""Check the marks of tests with optional dependencies, two bugs of JAX on CPUs, and the versions
that exclude these bugs.

0.10.2: a jitted, vmapped matrix-vector product followed by a sum of squares returns wrong rows
(jax-ml/jax#39103). 0.11.1: a loop that writes per-step outputs rewrites the whole output each
step (jax-ml/jax#40101).
"""

from __future__ import annotations

import re
import time
import tomllib
from importlib.metadata import version

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from packaging.requirements import Requirement

from tests.helpers.compiler import usual_jit
from tests.helpers.paths import ROOT

PYPROJECT = ROOT / "pyproject.toml"


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("n", [16_385, 32_769])
def test_jitted_rows_are_right(n, dtype):
    rows = np.arange(3 * n, dtype=dtype).reshape(n, 3) / n
    matrix = np.array([[2, 1, 0], [0, 1, 1], [1, 0, 3]], dtype)
    squares = usual_jit(jax.vmap(lambda row: jnp.sum((matrix @ row) ** 2)))(rows)
    assert squares.dtype == dtype
    np.testing.assert_allclose(squares, np.sum((rows @ matrix.T) ** 2, axis=1), rtol=1e-4)


def seconds_of_scan(steps: int) -> float:
    scan = usual_jit(
        lambda start: jax.lax.scan(lambda carry, _: (carry + 1, carry), start, length=steps)
    )
    compiled = scan.lower(0.0).compile()
    times = []
    while len(times) < 5 and sum(times) < 1:  # With the bug, a single run takes long enough.
        begin = time.process_time()
        jax.block_until_ready(compiled(0.0))
        times.append(time.process_time() - begin)
    return min(times)


@pytest.mark.slow
def test_scan_with_outputs_is_linear():
    """Four times the steps take 4 times as long, or 16 times with the bug.

    The test tries three times.
    """
    for _ in range(3):
        ratio = seconds_of_scan(200_000) / seconds_of_scan(50_000)
        if ratio < 10:
            return
    pytest.fail(f"scanning 200,000 steps took {ratio:.1f} times as long as 50,000")


@pytest.mark.parametrize("package", ["jax", "jaxlib"])
def test_faulty_versions_are_excluded(package):
    project = tomllib.loads(PYPROJECT.read_text())["project"]
    bounds = next(
        r.specifier for r in map(Requirement, project["dependencies"]) if r.name == package
    )
    assert not any(bounds.contains(bad) for bad in ["0.10.0", "0.10.2", "0.11.0", "0.11.1"])
    assert all(bounds.contains(good) for good in ["0.10.1", "0.11.2", "0.12.0"])
    assert bounds.contains(version(package))


def test_files_that_need_an_optional_package_are_slow():
    """CI installs the optional packages after the quick tests, so it would never run a quick
    test in such a file.
    """
    for path in (ROOT / "tests").rglob("test_*.py"):
        source = path.read_text()
        if re.search(r"^(\w+ = )?pytest.importorskip", source, re.MULTILINE):
            assert re.search(r"pytestmark = \[?pytest.mark.slow", source), path
