"""Small runs stay on the CPU of a machine with a GPU, unless the user has chosen a device."""

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

import pytest

import decentral
from decentral._internal import placement
from decentral.executor import choice


def run_emulated(folder, *cases):
    """Run cases of ``placement_script.py``, in which one of two CPU devices plays a GPU."""
    flags = f"{os.environ.get('XLA_FLAGS', '')} --xla_force_host_platform_device_count=2"
    # Without a GPU in sight, JAX takes the CPU although no platform is named.
    environment = os.environ | {"XLA_FLAGS": flags, "JAX_PLATFORMS": "", "CUDA_VISIBLE_DEVICES": ""}
    script = Path(__file__).with_name("placement_script.py")
    command = [sys.executable, script, folder, *cases]
    process = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr


@pytest.mark.slow
def test_small_runs_leave_the_gpu_alone_unless_it_was_chosen(tmp_path):
    run_emulated(tmp_path, "small_runs", "chosen_devices")


@pytest.mark.xslow
def test_every_route_computes_a_problem_on_the_same_device(tmp_path):
    with_torch = ["pytorch"] if importlib.util.find_spec("torch") else []
    run_emulated(tmp_path, "folders", *with_torch, "mixed_sweep")


def test_a_named_platform_is_a_choice_and_spares_the_estimate(monkeypatch):
    problem = decentral.problem.quadratic(n=3, d=2)
    monkeypatch.setattr(placement, "has_accelerator", lambda: True)
    monkeypatch.delattr(choice, "_is_faster_on_cpu")
    with choice.on_device_for(problem):  # The tests set JAX_PLATFORMS.
        assert not placement.may_choose_device()


def test_the_work_of_all_workers_decides(monkeypatch):
    few, many = (decentral.problem.quadratic(n=n, d=2) for n in (2, 20))
    monkeypatch.setattr(choice, "ACCELERATOR_FLOPS", 10 * choice._gradient_flops(few))
    assert choice._is_faster_on_cpu(few)
    assert not choice._is_faster_on_cpu(many)
    monkeypatch.setattr(choice, "ACCELERATOR_PARAMETERS", 2)
    assert not choice._is_faster_on_cpu(few)
