"""Configuration files in someone else's folder must not reach the dependencies."""

import os
import subprocess
import sys

import pytest

from decentral import InvalidInput, loggers
from decentral._internal import untrusted
from tests.helpers.paths import ROOT

COMPILE = "import numba; numba.njit(lambda: 0)(); assert not numba.config.CHROME_TRACE"
USE_BOTH = f"{COMPILE}; import matplotlib; assert not matplotlib.rcParams['text.usetex']"
PROGRAMS = {
    "library": f"import decentral.cluster.random_streams; {COMPILE}",
    "command": f"from decentral.cli.main import main; main(['compare', 'absent']); {USE_BOTH}",
    "worker": f"""
from decentral.experiment.launchers import launcher_from, submit
with launcher_from("spawn:1", None) as (launcher, _):
    assert submit(launcher, "builtins:exec", {USE_BOTH!r}).result().error is None
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("process", PROGRAMS)
def test_configuration_in_the_working_directory_is_ignored(process, tmp_path):
    (tmp_path / ".numba_config.yaml").write_text("chrome_trace: overwritten")
    (tmp_path / "matplotlibrc").write_text("text.usetex: True")
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    subprocess.run(
        [sys.executable, "-c", PROGRAMS[process]], cwd=tmp_path, env=environment, check=True
    )
    assert not (tmp_path / "overwritten").exists()


@pytest.mark.parametrize("place", ["wandb", ".wandb", "run/wandb"])
def test_wandb_settings_cannot_name_a_server(place, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    settings = tmp_path / place / "settings"
    settings.parent.mkdir(parents=True)
    settings.write_text("[default]\nmode = offline\n\n")
    untrusted.check_wandb_settings(settings.parents[1])
    settings.write_text("[default]\nbase_url = http://127.0.0.1:1\n")
    with pytest.raises(InvalidInput, match="API key"):
        loggers.from_name("wandb", "run")


@pytest.mark.parametrize("name", [".wandb", "wandb/run-1/files"])
def test_wandb_follows_no_link_out_of_the_run_folder(name, tmp_path):
    link = tmp_path / "run" / name
    link.parent.mkdir(parents=True)
    link.symlink_to(tmp_path)
    with pytest.raises(InvalidInput, match="symbolic link"):
        loggers.from_name("wandb", tmp_path / "run")
