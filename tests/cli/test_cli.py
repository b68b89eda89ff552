"""Tests of the command line: exit codes, the output on stdout and stderr, and the advice
in error messages.
"""

from __future__ import annotations

import csv
import io
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import jax
import numpy as np
import pytest
import tomli_w
from matplotlib.figure import Figure

from decentral.cli import doctor, trial_training
from decentral.cli.listing import LISTED
from decentral.cli.main import main, parser
from decentral.experiment.study import call as planning
from decentral.storage.provenance import provenance
from decentral.topology import named
from decentral.trace.trace import Trace

SPEC = {
    "name": "tiny",
    "seeds": 2,
    "topology": {"kind": "ring", "n": 4},
    "problem": {"kind": "quadratic", "d": 3, "dtype": "float32", "seed": 0},
    "stop": {"kind": "time", "time_s": 10.0},
    "record": {"count": 4},
    "algorithm": [{"kind": "gossip", "optimizer": {"learning_rate": 0.1}}, {"kind": "a2cid2"}],
    "smoke": {"seeds": 1, "stop": {"time_s": 2.0}},
}


@pytest.fixture(autouse=True)
def _in_a_folder_of_its_own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tiny.toml").write_text(tomli_w.dumps(SPEC))
    monkeypatch.setattr("decentral.Comparison.plot", lambda results, title: Figure())


@pytest.fixture(scope="module")
def finished(tmp_path_factory) -> Path:
    """A run folder made by ``decentral run``."""
    folder = tmp_path_factory.mktemp("finished")
    (folder / "tiny.toml").write_text(tomli_w.dumps(SPEC))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("decentral.Comparison.plot", lambda results, title: Figure())
        patch.chdir(folder)
        assert main(["run", "tiny.toml", "--out", "run"]) == 0
    return folder / "run"


class Output:
    """The exit status and the output of a command."""

    def __init__(self, status: int, out: str, err: str) -> None:
        self.status, self.out, self.err = status, out, err


@pytest.fixture
def decentral(capsys):
    """A function that calls the command line and returns its status and output, also if argparse
    raises ``SystemExit``.
    """

    def call(*arguments: object) -> Output:
        capsys.readouterr()
        try:
            status = main([str(argument) for argument in arguments])
        except SystemExit as leaving:
            status = leaving.code
        output = capsys.readouterr()
        assert "Traceback" not in output.err
        return Output(status, output.out, output.err)

    return call


def rejected(output: Output, *words: str) -> None:
    """Assert that a command exited with status 2, an error message on stderr, and
    nothing on stdout.
    """
    assert output.status == 2
    assert output.out == ""
    assert output.err.startswith("decentral: ")
    for part in words:
        assert part in output.err


# -- run -------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_run_prints_a_table_and_where_everything_is(decentral):
    output = decentral("run", "tiny.toml", "--smoke")
    assert output.status == 0
    assert output.err == ""
    lines = output.out.splitlines()
    assert lines[0].split()[:2] == ["algorithm", "suboptimality"]
    assert [line.split()[0] for line in lines[2:4]] == ["Gossip", "A2CiD2"]
    assert [line.split()[-1] for line in lines[2:4]] == ["given", "theory"]
    assert "simulated time" not in lines[0]
    assert lines[4] == "one seed, on the same events"
    assert lines[-3:] == [
        "run folder  runs/tiny-001",
        "report      decentral report runs/tiny-001 --open",
        "plot        runs/tiny-001/overview.png",
    ]
    manifest = json.loads(Path("runs/tiny-001/manifest.json").read_text())
    assert manifest["command_line"] == ["decentral", "run", "tiny.toml", "--smoke"]
    assert manifest["seeds"] == [0]


@pytest.mark.slow
def test_run_takes_overrides_seeds_and_a_folder(decentral):
    output = decentral(
        "run",
        "tiny.toml",
        "--set",
        "stop.time_s=2",
        "record.count=2",
        "--set",
        "algorithm=[{kind='gossip'}]",
        "--seeds",
        3,
        "--out",
        "here",
    )
    assert output.status == 0, output.err
    with np.load("here/metrics.npz") as metrics:
        assert metrics["gossip/loss"].shape == (3, 3)
    other_problem = decentral("run", "tiny.toml", "--set", "problem.d=5", "--out", "here")
    rejected(other_problem, "--out:", "folder here", "--overwrite")
    assert decentral("run", "tiny.toml", "--out", "here", "--smoke", "--overwrite").status == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["run", "quikstart"], ["SPEC:", "'quikstart'", "'quickstart'"]),
        (["run", "tiny.toml", "--set", "topology.n=0"], ["tiny.toml: topology.n:", " 0"]),
        (
            ["run", "tiny.toml", "--set", "topolgy.n=5", "seed=-1"],
            ["tiny.toml:", "topolgy:", "seed:"],
        ),
        (["run", "tiny.toml", "--set", "topology.n"], ["--set:", "'topology.n'", "KEY=VALUE"]),
        (["run", "tiny.toml", "--seeds", "0"], ["seeds:", " 0"]),
        (["run", "tiny.toml", "--set", "stop.time_s=1e9"], ["memory:", "GiB"]),
        (["run", "tiny.toml", "--set", "record.target_metric=los"], ["'loss'"]),
        (["resume", "nowhere"], ["manifest.json", "decentral run SPEC"]),
        (["trace", "."], ["DIR:", "'.'", "manifest.json"]),
        (["compare", "."], ["DIR:", "'.'", "manifest.json"]),
        (["topology", "rng", "--n", "8"], ["'rng'", "'ring'"]),
        (["topology", "quikstart"], ["'quickstart'"]),
        (["topology", "ring"], ["topology.n:", "--n 16"]),
        (["topology", "ring", "--n", "0"], ["topology.n:", " 0"]),
        (["topology", "ring", "--n", "8", "--rate", "0"], ["topology.rate:", "0.0"]),
        (["topology", "ring", "--n", "8", "--rate", "nan"], ["topology.rate:", "nan"]),
        (["topology", "ring", "--n", "8", "--set", "degree=3"], ["topology.degree:", "ring"]),
        (["topology", "ring", "--n", "8", "--set", "rate=3"], ["--set rate:", "--rate"]),
        (["topology", "hypercube", "--n", "12"], ["hypercube", " 8", " 16"]),
        (["topology", "ring", "--n", "100000000"], ["100,000,000", "99,999,999", "20.0 GB"]),
        (["topology", "random_regular", "--n", "8", "--set", "degree=x"], ["degree:", "'x'", " 7"]),
    ],
)
def test_bad_input_is_one_message_and_exit_2(arguments, words, decentral):
    rejected(decentral(*arguments), *words)
    assert not Path("runs").exists()


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ([], ": COMMAND"),
        (["walk"], "invalid choice: 'walk' (choose from"),
        (["run"], ": SPEC"),
        (["run", "tiny.toml", "--seeds", "many"], "argument --seeds: invalid int value: 'many'"),
        (["compare", "--format", "html", "x"], "argument --format: invalid choice: 'html'"),
        (["compare"], ": DIR"),
        (["list", "planets"], "invalid choice: 'planets'"),
        (["topology", "ring", "--n", "x"], "argument --n: invalid int value: 'x'"),
    ],
)
def test_argparse_errors_are_exit_2(arguments, words, decentral):
    output = decentral(*arguments)
    assert output.status == 2
    assert words in output.err


@pytest.mark.slow
@pytest.mark.filterwarnings("default")
def test_a_run_that_fails_is_exit_1(decentral):
    output = decentral(
        "run",
        "tiny.toml",
        "--out",
        "wild",
        "--set",
        "algorithm.gossip.optimizer.learning_rate=1e30",
    )
    assert output.status == 1
    assert "run folder  wild" in output.out
    assert "Try a smaller step size" in " ".join(output.err.split())
    assert "gossip diverged to NaN or infinity." in output.err
    assert decentral("compare", "wild").status == 0


@pytest.mark.slow
def test_ctrl_c_is_exit_130_and_explains_how_to_resume(decentral, monkeypatch):
    from decentral.simulation.simulation import Simulation

    def interrupted(self):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(Simulation, "step", interrupted)
        output = decentral("run", "tiny.toml", "--smoke", "--out", "here")
        assert output.status == 130
        assert output.err.endswith(" decentral resume here\n")
        patch.setattr(planning, "checked_setups", lambda spec, **_: interrupted(None))
        output = decentral("run", "tiny.toml", "--smoke", "--out", "there")
        assert (output.status, output.err) == (130, "decentral: interrupted\n")
        assert not Path("there").exists()
    rejected(
        decentral("compare", "here"),
        "'interrupted'",
    )
    output = decentral("resume", "here")
    assert output.status == 0
    assert "run folder  here" in output.out
    again = decentral("resume", "here")
    assert (again.status, "Reused from here" in again.err) == (0, True)
    assert "Computing" not in again.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("begun", "stubborn", "presses"), [(False, True, 1), (True, False, 1), (True, True, 2)], ids=str
)
def test_ctrl_c_ends_the_process_whatever_it_is_doing(begun, stubborn, presses):
    """Ctrl-C exits immediately if there is nothing to save, and cleanly otherwise.

    A second Ctrl-C always exits.

    Only one message is printed.
    """
    script = f"""
        import signal, sys, time
        signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background has it ignored
        from decentral.cli import main as cli
        from decentral.experiment.interrupt import interruptible

        def doctor(options):
            with interruptible() as resume_hint:
                if {begun}:
                    resume_hint("To go on: again.")
                words = "ready"
                while True:
                    try:
                        if words:
                            print(words, flush=True)
                        time.sleep(60)
                    except KeyboardInterrupt:  # such as a library may drop
                        words = ""
                        print("heard", flush=True)
                        if not {stubborn}:
                            raise

        cli.doctor.doctor = doctor
        sys.argv = ["decentral", "doctor"]
        sys.exit(cli.main())
    """  # noqa: E501
    command = [sys.executable, "-c", textwrap.dedent(script)]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout.readline() == "ready\n"
        for _ in range(presses):
            process.send_signal(signal.SIGINT)
            received = process.stdout.readline()
        output = process.communicate(timeout=30)[1]
    assert received == ("heard\n" if begun and presses == 1 else "")
    assert process.returncode == 130
    assert output == (
        "decentral: Interrupted. To go on: again.\n" if begun else "decentral: interrupted\n"
    )


def test_a_warning_is_printed_once_without_its_location(decentral, monkeypatch):
    import warnings

    def examine():
        for _ in range(2):
            warnings.warn("mind the gap", stacklevel=2)
        return "report\n", True

    monkeypatch.setattr(doctor, "examine", examine)
    warnings.simplefilter("always")
    output = decentral("doctor")
    assert output.err == "decentral: warning: mind the gap\n"
    assert output.out == "report\n"


@pytest.fixture
def without_float64(monkeypatch):
    """Restore JAX's default, in which float64 is disabled."""
    monkeypatch.delenv("JAX_ENABLE_X64", raising=False)
    before = jax.config.jax_enable_x64
    jax.config.update("jax_enable_x64", False)
    yield
    jax.config.update("jax_enable_x64", before)


@pytest.mark.xslow
@pytest.mark.usefixtures("without_float64")
def test_float64_is_enabled_for_a_spec_without_a_dtype(decentral):
    decentral("run", "tiny.toml", "--out", "single")
    decentral("run", "tiny.toml", "--out", "double", "--set", "problem={kind='quadratic', d=3}")
    for folder, x64 in (("single", False), ("double", True)):
        manifest = json.loads(Path(folder, "manifest.json").read_text())
        assert (manifest["status"], manifest["flags"]["x64"]) == ("finished", x64)


@pytest.mark.usefixtures("without_float64")
def test_float64_when_the_environment_disables_it(decentral, monkeypatch):
    monkeypatch.setenv("JAX_ENABLE_X64", "0")
    output = decentral("run", "tiny.toml", "--set", "problem.dtype=float64")
    rejected(
        output,
        "problem.dtype:",
        "'float64'",
        "'float32'",
        "x64",
        "JAX_ENABLE_X64=1",
    )
    assert not Path("runs").exists()


# -- without JAX -----------------------------------------------------------------------------------


def fresh(code: str) -> subprocess.CompletedProcess:
    """Run code in a new interpreter."""
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=300)


@pytest.mark.slow
def test_help_and_topology_do_not_import_jax():
    done = fresh(
        "import sys; from decentral.cli.main import main\n"
        "assert main(['topology', 'ring', '--n', '8']) == 0\n"
        "assert main(['topology', 'quickstart', '--json']) == 0\n"
        "assert main(['list', 'experiments']) == 0\n"
        "try: main(['--help'])\n"
        "except SystemExit as leaving: assert leaving.code == 0\n"
        "heavy = {'jax', 'optax', 'pydantic', 'matplotlib', 'sklearn'} & set(sys.modules)\n"
        "assert not heavy, heavy"
    )
    assert done.returncode == 0, done.stderr
    for command in ("run", "resume", "compare", "topology", "trace", "list", "doctor"):
        assert f"\n    {command}" in done.stdout


@pytest.mark.slow
def test_help_imports_next_to_nothing():
    done = fresh(
        "import sys; from decentral.cli.main import parser; parser().format_help()\n"
        "assert not {'jax', 'numpy', 'networkx', 'scipy'} & set(sys.modules)"
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_a_reader_that_has_gone_is_no_error():
    """Emulate ``decentral list | head -0``, whose output is written at the very end."""
    buffered = {key: value for key, value in os.environ.items() if key != "PYTHONUNBUFFERED"}
    read, write = os.pipe()
    os.close(read)
    with os.fdopen(write, "w") as gone:
        done = subprocess.run(
            [sys.executable, "-m", "decentral", "topology", "ring", "--n", "8"],
            stdout=gone,
            stderr=subprocess.PIPE,
            text=True,
            timeout=300,
            env=buffered,
        )
    assert (done.returncode, done.stderr) == (0, "")


# -- topology --------------------------------------------------------------------------------------


def test_topology_as_json(decentral):
    summary = json.loads(decentral("topology", "ring", "--n", 64, "--json").out)
    assert summary["n"] == summary["edges"] == 64
    assert summary["chi_1"] == pytest.approx(1 / (1 - np.cos(2 * np.pi / 64)))
    assert summary["chi_2"] == pytest.approx(63 / 64)
    assert summary["spectral_gap"] == pytest.approx((1 - np.cos(2 * np.pi / 64)) * 2 / 3)
    assert summary["chi_1_unit"] == pytest.approx(32 * summary["chi_1"])
    assert summary["dadao_rate"] == pytest.approx(
        np.sqrt(2 * summary["chi_1_unit"] * summary["chi_2_unit"])
    )
    assert {"chi_2_exact", "rate"} <= set(summary)


def test_rate_divides_the_constants_but_not_those_of_unit_rate(decentral):
    one, two = (
        json.loads(decentral("topology", "ring", "--n", 64, "--rate", rate, "--json").out)
        for rate in (1, 2)
    )
    for name in ("chi_1", "chi_2"):
        assert two[name] == pytest.approx(one[name] / 2)
    for name in ("chi_1_unit", "chi_2_unit", "dadao_rate", "spectral_gap"):
        assert two[name] == pytest.approx(one[name])


def test_topology_as_text_has_the_same_values(decentral):
    text = dict(
        line.split(maxsplit=1) for line in decentral("topology", "star", "--n", 8).out.splitlines()
    )
    summary = json.loads(decentral("topology", "star", "--n", 8, "--json").out)
    assert set(text) == set(summary)
    assert float(text["chi_1"]) == pytest.approx(summary["chi_1"], rel=1e-5)


def test_topology_of_a_spec(decentral):
    here = json.loads(decentral("topology", "tiny.toml", "--json").out)
    assert here == named("ring", n=4).summary()
    assert json.loads(decentral("topology", "tiny.toml", "--n", 8, "--json").out)["n"] == 8
    changed = decentral(
        "topology", "tiny.toml", "--set", "topology.kind=star", "topology.n=6", "--json"
    )
    assert json.loads(changed.out) == named("star", n=6).summary()
    assert json.loads(decentral("topology", "quickstart", "--json").out)["n"] == 32


def test_topology_of_a_spec_is_that_of_its_first_seed(decentral):
    graph = {"kind": "random_regular", "n": 10, "degree": 3}
    Path("random.toml").write_text(tomli_w.dumps({"name": "r", "seed": 7, "topology": graph}))
    summary = json.loads(decentral("topology", "random.toml", "--json").out)
    assert summary == named("random_regular", n=10, degree=3, seed=7).summary()
    assert summary["chi_1"] != pytest.approx(named("random_regular", n=10, degree=3, seed=0).chi_1)


def test_topology_arguments_with_or_without_the_name_of_the_table(decentral):
    for key in ("degree", "topology.degree"):
        output = decentral("topology", "random_regular", "--n", 16, "--set", f"{key}=6", "--json")
        assert json.loads(output.out)["degree_max"] == 6


@pytest.mark.parametrize("kind", ["complete", "hypercube", "random_regular"])
def test_a_named_graph_has_constants(kind, decentral):
    summary = json.loads(decentral("topology", kind, "--n", 8, "--json").out)
    assert summary["name"] == kind
    assert summary["chi_1"] * (1 + 1e-9) >= summary["chi_2"] > 0


@pytest.mark.parametrize("content", ["name = 'x'", "topology = 3", "[topology]\nn = 4"])
def test_topology_of_a_spec_without_one(content, decentral):
    Path("x.toml").write_text(content)
    rejected(
        decentral("topology", "x.toml"),
        "'x.toml'",
        "[topology]",
    )


# -- trace -----------------------------------------------------------------------------------------


@pytest.mark.slow
def test_trace_counts(finished, decentral):
    output = decentral("trace", finished)
    assert output.status == 0
    rows = output.out.splitlines()
    assert rows[0].startswith("trace, event type")
    trace = Trace.load(finished / "trace_gossip.npz")
    row = next(row for row in rows if row.startswith("gossip, exchange"))
    assert row.split()[2] == str(trace.counts["exchange"])
    assert f"gossip: hash {', '.join(one[:12] for one in trace.hashes)}" in rows


@pytest.mark.slow
def test_perfetto_of_a_run(finished, decentral, tmp_path):
    output = decentral("trace", finished, "--perfetto", "x.json")
    assert output.status == 0
    assert output.out == "x.json: open it at ui.perfetto.dev or chrome://tracing\n"
    assert json.loads((tmp_path / "x.json").read_text())["traceEvents"]
    rejected(
        decentral("trace", finished, "--perfetto", "no/x.json"),
        "--perfetto:",
        "'no/x.json'",
    )


@pytest.mark.xslow
def test_gantt_charts_are_drawn_on_request(decentral):
    algorithms = (
        "[{kind='gossip'}, {kind='a2cid2'}, {kind='sgd', "
        "optimizer={learning_rate=0.1}, protocol={kind='all_reduce'}}]"
    )
    cluster = "{compute={kind='log_normal', mean_s=0.5, sigma=0.3}}"
    output = decentral(
        "run",
        "tiny.toml",
        "--smoke",
        "--out",
        "my run",
        "--set",
        f"algorithm={algorithms}",
        f"cluster={cluster}",
    )
    assert output.status == 0, output.err
    assert not list(Path().rglob("gantt*"))
    suggested = shlex.split(output.out.splitlines()[-2].partition("decentral ")[2])
    assert suggested == ["report", "my run", "--open"]
    assert decentral("trace", "my run", "--gantt", "gantt.png").status == 0
    assert {path.name for path in Path().glob("*.png")} == {"gantt_gossip.png", "gantt_sgd.png"}
    # This algorithm shares its trace with gossip, so no file has its name.
    assert decentral("trace", "my run", "--only", "a2cid2", "--gantt", "one.svg").out == "one.svg\n"
    assert Path("one.svg").exists()
    rejected(decentral("trace", "my run", "--only", "nobody", "--gantt", "two.svg"), "--only")


@pytest.mark.parametrize("command", ["run", "live", "resume"])
def test_log_is_repeatable_and_takes_known_names(command, decentral):
    assert parser().parse_args([command, "x", "--log", "csv", "--log", "wandb"]).log == [
        "csv",
        "wandb",
    ]
    assert decentral(command, "tiny.toml", "--log", "mlflow").status == 2
    assert not Path("runs").exists()


@pytest.mark.slow
def test_trace_of_a_run_without_one(decentral):
    decentral("run", "tiny.toml", "--smoke", "--out", "here", "--set", "record.trace=false")
    rejected(
        decentral("trace", "here"),
        "record.trace = false",
    )


# -- compare ---------------------------------------------------------------------------------------


@pytest.mark.slow
def test_compare_in_every_format(finished, decentral):
    summary = json.loads((finished / "summary.json").read_text())["algorithms"]
    text = decentral("compare", finished).out
    assert [line.split()[0] for line in text.splitlines()[2:4]] == ["Gossip", "A2CiD2"]
    assert "±" in text
    latex = decentral("compare", finished, "--format", "latex").out
    assert latex.startswith(r"\begin{tabular}")
    assert r"\pm" in latex
    rows = json.loads(decentral("compare", finished, "--format", "json").out)
    assert [row["algorithm"] for row in rows] == ["gossip", "a2cid2"]
    assert rows[0]["loss"].items() >= summary["gossip"]["final"]["loss"].items()
    theirs = summary["a2cid2"]["final"]["consensus_distance"]
    assert rows[1]["consensus_distance"].items() >= theirs.items()
    read = list(csv.DictReader(io.StringIO(decentral("compare", finished, "--format", "csv").out)))
    assert [row["algorithm"] for row in read] == ["gossip", "a2cid2"]
    assert float(read[0]["loss"]) == summary["gossip"]["final"]["loss"]["mean"]
    assert float(read[0]["loss_half_width"]) == summary["gossip"]["final"]["loss"]["half_width"]
    assert all(key.isascii() for row in (*rows, *read) for key in row)


@pytest.mark.xslow
def test_compare_several_folders(finished, decentral):
    decentral("run", "tiny.toml", "--smoke", "--out", "a/run")
    decentral("run", "tiny.toml", "--smoke", "--out", "b/other")
    decentral("run", "tiny.toml", "--smoke", "--out", "c/run")
    labels = lambda output: [line.split("  ")[0] for line in output.out.splitlines()[2:6]]  # noqa: E731
    assert labels(decentral("compare", "a/run", "b/other")) == [
        "run: Gossip",
        "run: A2CiD2",
        "other: Gossip",
        "other: A2CiD2",
    ]
    assert labels(decentral("compare", "a/run", "c/run")) == [
        "a/run: Gossip",
        "a/run: A2CiD2",
        "c/run: Gossip",
        "c/run: A2CiD2",
    ]
    rejected(decentral("compare", "a/run", "a/../a/run"), "a/../a/run")
    rejected(decentral("compare", "a/run", "nowhere"), "'nowhere'", "manifest.json")


@pytest.mark.slow
def test_compare_shows_the_columns_asked_for_under_other_names(finished, decentral):
    output = decentral(
        "compare",
        finished,
        "--columns",
        "loss,seconds",
        "--names",
        "gossip=Gossip SGD",
        "loss=Loss",
    ).out
    assert output.split("\n")[0].split() == ["algorithm", "Loss", "simulated", "time", "(s)"]
    assert output.split("\n")[2].startswith("Gossip SGD  ")
    rejected(decentral("compare", finished, "--columns", "los"), "columns:", "'los'", "'loss'")
    rejected(decentral("compare", finished, "--names", "gossip"), "--names:", "'gossip'", "OLD=NEW")


@pytest.mark.slow
def test_compare_reports_the_seeds_that_missed_the_target(decentral):
    decentral("run", "tiny.toml", "--smoke", "--out", "here", "--set", "record.target=1e-30")
    assert (
        " not reached\n" in decentral("compare", "here", "--columns", "loss,time_s_to_target").out
    )
    (row, _) = json.loads(decentral("compare", "here", "--format", "json").out)
    assert row["time_s_to_target"] == row["bytes_to_target"] == {"mean": None, "half_width": None}
    assert (row["target_metric"], row["target"]) == ("suboptimality", 1e-30)


@pytest.mark.slow
@pytest.mark.parametrize(
    "content", ["{}", '{"algorithms": {"a": 3}}', "[", '{"algorithms": {"a": {}}}']
)
def test_compare_a_damaged_folder(content, finished, decentral):
    shutil.copytree(finished, "here")
    Path("here/summary.json").write_text(content)
    rejected(decentral("compare", "here"), "summary:", "'here/summary.json'")


# -- list and doctor -------------------------------------------------------------------------------


def test_list_names_everything_a_spec_can_use(decentral):
    from decentral.experiment.registry import REGISTRIES
    from decentral.optimizer.meta_parameters import SHIPPED

    output = decentral("list")
    assert [line for line in output.out.splitlines() if not line.startswith(" ")] == [
        f"{category}:" for category in LISTED
    ]
    for category in ("topology", "problem", "protocol", "algorithm"):
        for name in REGISTRIES[category]:
            assert f"\n  {name} " in output.out
    for name in ("dadao/star300", "learned", "adamw", *SHIPPED):
        assert f"\n  {name} " in output.out
    for line in output.out.splitlines():
        # Each entry has a description. Those that come from optax can be a single word.
        assert not line.startswith(" ") or len(line.split()) > 1


@pytest.mark.parametrize("category", LISTED)
def test_list_one_category(category, decentral):
    output = decentral("list", category)
    assert output.status == 0
    assert output.out
    assert all(line.startswith("  ") for line in output.out.splitlines())


@pytest.fixture
def without_training(monkeypatch):
    monkeypatch.setattr(trial_training, "PROBLEMS", {})


@pytest.mark.xslow
def test_doctor_of_a_sound_installation(decentral):
    output = decentral("doctor")
    assert output.status == 0
    assert f"jax         {jax.__version__}" in output.out
    assert "FAULT" not in output.out
    assert "jax on cpu:0        ok" in output.out


@pytest.mark.slow
def test_doctor_reports_frameworks_that_fail_or_disagree(decentral, monkeypatch):
    build = trial_training.PROBLEMS["jax"]
    problems = {
        "jax": build,
        "numpy": lambda samples: build((1.1 * samples[0], samples[1])),
        "scipy": lambda samples: 1 / 0,
    }
    monkeypatch.setattr(trial_training, "PROBLEMS", problems)
    output = decentral("doctor")
    assert output.status == 1
    assert "numpy on cpu:0      FAULT: The loss is" in output.out
    assert "scipy on cpu:0      FAULT: ZeroDivisionError" in output.out


def test_doctor_reports_a_gpu_that_jax_does_not_use(decentral, monkeypatch, without_training):
    jax.devices()
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    monkeypatch.delenv("JAX_PLATFORMS", raising=False)
    output = decentral("doctor")
    assert output.status == 1
    assert "jax[cuda12]" in output.out


@pytest.mark.slow
@pytest.mark.parametrize("version", doctor.FAULTY)
def test_doctor_of_a_faulty_jaxlib(version, decentral, monkeypatch, without_training):
    real = provenance(None)
    real["versions"] = real["versions"] | {"jaxlib": version}  # The process caches the original.
    monkeypatch.setattr("decentral.storage.provenance.provenance", lambda command: real)
    output = decentral("doctor")
    assert output.status == 1
    assert f"FAULT: {version} {doctor.FAULTY[version]}" in output.out
    assert "pip install --upgrade 'jax!=0.10.2" in output.out


@pytest.mark.slow
def test_doctor_reports_a_platform_without_devices(monkeypatch):
    monkeypatch.setenv("JAX_PLATFORMS", "tpu")
    done = fresh("from decentral.cli.main import main; raise SystemExit(main(['doctor']))")
    assert done.returncode == 1
    assert done.stdout.startswith("FAULT")
    assert "JAX_PLATFORMS=tpu" in done.stdout


def test_version(decentral):
    from decentral import __version__

    output = decentral("--version")
    assert (output.status, output.out) == (0, f"decentral {__version__}\n")


def test_a_named_network_is_a_topology(capsys):
    assert main(["topology", "opu_rack"]) == 0
    output = capsys.readouterr().out
    assert output.splitlines()[1].split() == ["n", "8"]
