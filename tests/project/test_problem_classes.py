"""The core asks a problem for what it needs instead of testing its class."""

import re

import pytest

from tests.helpers.paths import ROOT

CLASS_TEST = re.compile(
    r"(isinstance|issubclass)\((?:[^()]|\([^()]*\))*?\(?[\w\s,]*\b(ModelProblem|FiniteSum|Quadratic)\b"
    r"|hasattr\([\w.]*problem\b"
)


@pytest.mark.slow
def test_no_package_of_the_core_tests_the_class_of_a_problem():
    root = ROOT / "decentral"
    packages = {
        path.relative_to(root).parts[0]
        for path in root.rglob("*.py")
        if CLASS_TEST.search(path.read_text())
    }
    assert packages <= {"problem", "model", "workload"}
