"""Regression tests for the ways in which a foreign run folder, a stranger on the network or a
frozen worker can do harm.
"""

import contextlib
import dataclasses
import json
import os
import pickle
import re
import shutil
import socket
import struct
import subprocess
import sys
import threading
from pathlib import Path

import numpy as np
import psutil
import pytest
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

import decentral as d
from decentral import problem, topology
from decentral._internal.config import plugins as imports
from decentral.cli.main import main
from decentral.cluster.compute import Constant
from decentral.experiment.launchers import launcher_from, run_tasks, submit
from decentral.live import Processes, coordinator, live, verify, wire
from decentral.live.completeness import required_states
from decentral.live.saved_arrays import saved_difference
from decentral.live.watchdog import Watchdog
from decentral.trace import ops
from decentral.trace.groups import Groups
from tests.helpers.errors import raises_invalid

slow = pytest.mark.slow
SGD = {"kind": "sgd", "learning_rate": 0.02}
SPEC = {
    "name": "small",
    "seeds": 2,
    "topology": {"kind": "ring", "n": 2},
    "problem": {"kind": "quadratic", "d": 4, "noise": 0.5},
    "protocol": {"kind": "rounds", "local_steps": 2},
    "stop": {"kind": "gradients", "gradients": 40},
    "record": {"count": 4},
    "algorithm": [{"kind": "local_sgd", "name": "local", "optimizer": SGD}],
}
SUBMITIT = "submitit?cluster=local&timeout_min=5"


@pytest.fixture(scope="module")
def honest(pool, tmp_path_factory):
    path = tmp_path_factory.mktemp("honest")
    # With a stop by gradients the workers run past the end of the trace, and no final
    # states are stored.
    cluster = {"compute": {"kind": "constant", "mean_s": 0.02}}
    d.run(
        SPEC | {"stop": {"kind": "time", "time_s": 2.0}, "cluster": cluster},
        out=path,
        live=Processes(pool),
    )
    return path


@pytest.fixture
def folder(honest, tmp_path):
    return Path(shutil.copytree(honest, tmp_path / "run"))


def run_live(pool, algorithm=None, protocol=None, cluster=None, *, stop, n=2, **options):
    return live(
        problem.quadratic(n=n, d=4, noise=0.5),
        topology.named("ring", n=n),
        algorithm or d.ADPSGD(SGD),
        protocol or d.Mailbox(),
        cluster,
        stop=stop,
        record=d.Record(count=2),
        processes=Processes(pool, **options),
    )


def python(*arguments, cwd):
    environment = os.environ | {"PYTHONPATH": str(Path(d.__file__).parents[1])}
    environment.pop("PYTHONSAFEPATH", None)
    command = [sys.executable, *map(str, arguments)]
    return subprocess.run(
        command, cwd=cwd, env=environment, capture_output=True, text=True, check=False
    )


# -- code in the working directory -----------------------------------------------------------------

# msvcrt stands for the optional modules that libraries try to import, which are found even at the
# end of sys.path.
PLANTED = "multiprocessing submitit numpy jax pickle signal sitecustomize msvcrt decentral/__init__"


def plant(path):
    """Fill a folder with modules that leave a file when they are executed, and return the
    path of that file.
    """
    marker = path.parent / "executed"
    (path / "decentral").mkdir()
    for name in PLANTED.split():
        (path / f"{name}.py").write_text(f"open({str(marker)!r}, 'a').write({name!r})")
    return marker


@pytest.mark.xslow
@pytest.mark.parametrize("launcher", ["spawn", SUBMITIT])
def test_verify_executes_nothing_from_the_run_folder(folder, tmp_path, launcher):
    marker, script = plant(folder), tmp_path / "command.py"
    script.write_text(
        "from decentral.cli.main import main\nif __name__ == '__main__': raise SystemExit(main())"
    )
    before = set(folder.rglob("*"))
    done = python(script, "verify", ".", "--launcher", launcher, "--import", "colorsys", cwd=folder)
    assert not marker.exists(), marker.read_text()
    assert done.returncode == 0, done.stderr
    assert set(folder.rglob("*")) == before


@slow
@pytest.mark.parametrize("flags", [[], ["-E"]])
def test_a_script_starts_workers_that_ignore_the_working_directory(tmp_path, flags):
    (foreign := tmp_path / "foreign").mkdir()
    marker, script = plant(foreign), tmp_path / "script.py"
    script.write_text(f"""
import os, pathlib, sys
sys.path.insert(0, {str(Path(d.__file__).parents[1])!r})
from decentral.experiment.launchers import run_tasks, launcher_from
with launcher_from("spawn:1", pathlib.Path()) as opened:
    print(dict(run_tasks(*opened, "operator:add", {{0: (1, 2)}}))[0].value, "PYTHONSAFEPATH" in os.environ)
""")  # noqa: E501
    done = python(*flags, script, cwd=foreign)
    assert not marker.exists(), marker.read_text()
    assert done.stdout.split() == ["3", "False"], done.stderr


def test_importing_an_installed_module_leaves_the_path_alone(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(before := sys.path))
    monkeypatch.setattr(imports, "_imported", {})
    imports.import_module("colorsys")
    assert sys.path == before
    assert str(tmp_path) not in dict(imports.modules()).values()


@slow
def test_submitit_does_not_load_a_planted_result(tmp_path):
    from submitit.core.utils import UncompletedJobError

    with launcher_from(SUBMITIT, tmp_path) as (launcher, _):
        job = submit(launcher, "os:_exit", 1)  # A job that dies writes no result of its own.
        # An attacker would guess the job's number, which is a process ID.
        (tmp_path / job.paths.result_pickle.name).write_bytes(pickle.dumps(("success", "planted")))
        with pytest.raises(UncompletedJobError):
            job.result()


# -- the user's own classes ------------------------------------------------------------------------

OWN_CLASSES = """
import dataclasses, pathlib, sys
from decentral.experiment.launchers import run_tasks, launcher_from
from decentral._internal.config.plugins import import_module
import beside

class Helper:
    value = 1

@dataclasses.dataclass(frozen=True)
class InScript:
    offset: int
    def __call__(self):
        return Helper().value + beside.VALUE + self.offset

import_module(sys.argv[2])
cell = {"__name__": "cell"}
exec("class Helper: value = 5\\nclass InCell:\\n def __call__(self): return Helper.value", cell)
tasks = {0: (InScript(100),), 1: (cell["InCell"](),), 2: (sys.modules["plugin"].Imported(),)}
with launcher_from(sys.argv[1], pathlib.Path("jobs")) as opened:
    answers = dict(run_tasks(*opened, "operator:call", tasks))
print([answers[key].error or answers[key].value for key in range(3)])
"""


@slow
@pytest.mark.sample("spawn:1")
@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("launcher", ["spawn:1", "dask", SUBMITIT])
def test_classes_from_a_script_a_cell_and_an_imported_file_reach_the_workers(tmp_path, launcher):
    (tmp_path / "script.py").write_text(OWN_CLASSES)
    (tmp_path / "beside.py").write_text("VALUE = 10")
    (plugin := tmp_path / "elsewhere" / "plugin.py").parent.mkdir()
    plugin.write_text("class Imported:\n def __call__(self): return 7")
    with contextlib.ExitStack() as stack:
        if launcher == "dask":
            import distributed

            cluster = distributed.LocalCluster(
                n_workers=1, threads_per_worker=1, dashboard_address="127.0.0.1:0"
            )
            launcher = f"dask:{stack.enter_context(cluster).scheduler_address}"
        done = python("script.py", launcher, plugin, cwd=tmp_path)
    assert done.stdout.strip() == "[111, 5, 7]", done.stderr


def test_an_argument_that_cannot_be_pickled_is_reported(pool):
    with raises_invalid("task argument", "'_thread.lock'"):
        list(run_tasks(pool, 1, "operator:call", {0: ([threading.Lock()],)}))


# -- forged runs -----------------------------------------------------------------------------------


def edit(name, change):
    """Return a forgery that applies ``change`` to the contents of an npz,
    safetensors or JSON file.
    """

    def forge(path):
        file = path / name
        if file.suffix == ".json":
            change(data := json.loads(file.read_text()))
            file.write_text(json.dumps(data))
        elif file.suffix == ".safetensors":
            with safe_open(file, "numpy") as stored:
                header = stored.metadata()
            change(data := load_file(file))
            save_file(data, file, header)
        else:
            with np.load(file) as stored:
                data = dict(stored)
            change(data)
            np.savez(file, **data)

    return forge


def states(change):
    return edit("states_local.npz", change)


def keep_rows(rows):
    return lambda data: data.update(
        {key: data[key][rows] for key in ("1/event", "1/node", "1/checksums")}
    )


def drop(prefix):
    return lambda data: [data.pop(key) for key in list(data) if key.startswith(prefix)]


def scale(key, factor):
    return lambda data: data.update({key: data[key] * factor})


def leave_one_state(data):
    keep_rows([0])(data)
    drop("1/final")(data)


def excuse_a_state_that_is_read_later(data):
    event = data["1/event"]
    row = np.flatnonzero(event[1:] == event[:-1])[0]  # Only a collective writes two states.
    data["1/unapplied"] = np.array([[event[row], data["1/node"][row]]])
    keep_rows(np.arange(len(event)) != row)(data)


def edit_spec(path):
    (path / "spec.toml").write_text(
        (path / "spec.toml").read_text().replace("seeds = 2", "seeds = 1")
    )


def drop_a_seed_of_the_trace(path):
    d.Trace.load(path / "trace_local.npz").of_seed(0).save(path / "trace_local.npz")


MODEL = "model_local.safetensors"
FORGERIES = {
    "other weights": (
        edit(MODEL, scale("seed_1/workers/parameters", 1.001)),
        f"DIFFERS in {MODEL}",
    ),
    "disguised as a sweep": (lambda path: (path / "sweep.json").write_text("{}"), "sweep.json"),
    "other titles": (
        edit("manifest.json", lambda data: data.update(titles={"local": "other"})),
        "titles",
    ),
    "other name": (edit("manifest.json", lambda data: data.update(name="other")), "name = 'other'"),
    "one state left": (states(leave_one_state), r"seed 1: DIFFERS after event \d+ .* has no state"),
    "no state left": (states(keep_rows(slice(0))), r"(\S+) of \1 states are missing"),
    "last state removed": (states(keep_rows(slice(-1))), "has no state"),
    "false excuse": (states(excuse_a_state_that_is_read_later), r"\(average at .* has no state"),
    "repeated row": (states(keep_rows([0, 0])), "repeated or out of order"),
    "no checksums": (
        states(lambda data: data.update({"1/checksums": data["1/checksums"][:, :0]})),
        "seed 1: DIFFERS after event .* tensor",
    ),
    "final state removed": (states(drop("1/final/0")), "worker 0 has no final state"),
    "final state changed": (states(scale("1/final/1/0", 2)), "worker 1, tensor"),
    "final state invented": (
        states(lambda data: data.update({"1/final/7/0": np.ones(4)})),
        "node 7",
    ),
    "states of a seed removed": (states(drop("1/")), "states_local.npz cannot be read"),
    "trace of a seed removed": (drop_a_seed_of_the_trace, r"has the seeds \[0\]"),
    "seed removed from the spec": (edit_spec, "spec.toml does not have the hash"),
    "better loss": (
        edit("metrics.npz", scale("local/loss", 0.999)),
        "metric loss at evaluation point 0",
    ),
    "fewer bytes": (
        edit("metrics.npz", scale("local/bytes", 1 - 1e-9)),
        "metric bytes at evaluation point 1",
    ),
    "metric removed": (edit("metrics.npz", drop("local/loss")), "metric loss, which is missing"),
    "algorithm invented": (
        edit("metrics.npz", lambda data: data.update({"other/loss": data["local/loss"]})),
        "metrics of other",
    ),
    "better summary": (
        edit(
            "summary.json",
            lambda data: data["algorithms"]["local"]["final"]["loss"].update(mean=0.0),
        ),
        r"algorithms\.local\.final\.loss\.mean = 0\.0",
    ),
    "divergence invented": (
        edit("manifest.json", lambda data: data.update(status="failed", diverged=True)),
        "reports a divergence",
    ),
    **{
        f"{name} removed": (lambda path, name=name: (path / name).unlink(), f"{name} is missing")
        for name in (
            "states_local.npz",
            "trace_local.npz",
            "metrics.npz",
            "summary.json",
            "spec.toml",
        )
    },
}


@slow
@pytest.mark.parametrize("forgery", FORGERIES)
def test_a_forged_folder_is_rejected(pool, folder, forgery):
    forge, message = FORGERIES[forgery]
    forge(folder)
    found = verify(folder, launcher=pool)
    assert not found
    assert re.search(message, repr(found)), found


def nest_the_parameters(path):
    header = json.dumps({"names": ["parameters"], "layout": {"list": [0]}})
    save_file(load_file(path / MODEL), path / MODEL, {"decentral": header})


@slow
def test_every_saved_array_is_compared(tmp_path):
    quadratic = problem.quadratic(n=2, d=4)
    result = d.simulate(
        quadratic, topology.named("ring", n=2), d.Gossip(SGD), stop=5.0, name="local"
    )
    forgeries = {
        "seed_0/average": edit(MODEL, scale("seed_0/average/parameters", np.nan)),
        "no array state/": edit(MODEL, lambda data: data.update({"state/mean": np.ones(2)})),
        "header": nest_the_parameters,
        "file is missing": lambda path: (path / MODEL).unlink(),
        "cannot be read": lambda path: (path / MODEL).write_text("damaged"),
        "state_worker/x": edit("final_local.npz", scale("state_worker/x", 1.001)),
        "metric_loss": edit("final_local.npz", drop("metric_loss")),
        "bytes_per_s": edit("links.npz", scale("local/bytes_per_s", 0.5)),
    }
    for message, forge in forgeries.items():
        result.save(tmp_path, overwrite=True)
        assert saved_difference(d.load(tmp_path)[0], result) is None
        forge(tmp_path)
        assert message in saved_difference(d.load(tmp_path)[0], result)


@pytest.mark.xslow
def test_exit_status_of_verify(folder, capsys):
    assert main(["verify", str(folder)]) == 0
    printed = capsys.readouterr().out
    assert printed.count("the metrics agree") == 2
    assert "Not checked:" in printed
    (folder / "metrics.npz").unlink()
    assert main(["verify", str(folder)]) == 1


@slow
def test_a_result_in_memory_is_checked_too(pool):
    result = run_live(pool, d.SGD(SGD), d.AllReduce(), stop=d.StopAtGradients(20))
    assert verify(result, launcher=pool)
    flattering = dataclasses.replace(
        result, metrics=result.metrics | {"loss": result.metrics["loss"] / 2}
    )
    assert "DIFFERS in the metric loss" in repr(verify(flattering, launcher=pool))

    # Both copies of the model after the first step are declared as interrupted.
    kept = result.session.kept[0]
    unapplied = np.stack([kept.event[:2], kept.node[:2]], axis=1)
    result.session.kept[0] = kept._replace(
        event=kept.event[2:], node=kept.node[2:], checksums=kept.checksums[2:], unapplied=unapplied
    )
    assert "worker 0 has no state" in repr(verify(result, launcher=pool))


@slow
@pytest.mark.filterwarnings("ignore:.*the fast replay ends")
def test_a_run_that_diverged_still_verifies(pool, tmp_path):
    changes = {"algorithm.local.optimizer.learning_rate": 1e12, "seeds": 1}
    with pytest.raises(d.Diverged):
        d.run(SPEC, out=tmp_path, live=Processes(pool), **changes)
    found = verify(tmp_path, launcher=pool)
    assert found, found


def test_a_state_may_be_absent_only_after_a_collective_whose_result_is_never_read():
    both = ([0, 1], [0, 1], [0.5, 0.5])
    trace = d.Trace.from_arrays(
        [1.0, 2.0, 3.0],
        [0, 1, 0],
        [[0, 0], [1, 0], [0, 0]],
        n_workers=2,
        ops=(ops.AVERAGE, ops.COPY),
        groups=Groups.of([both]),
    )
    # Event 1 overwrites worker 1 with the state of worker 0, and nothing follows event 2.
    expected = {(0, 0): False, (0, 1): True, (1, 1): False, (2, 0): True, (2, 1): True}
    assert required_states(trace, replicated=False) == expected


# -- strangers on the network ----------------------------------------------------------------------

GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"CURVE".ljust(20, b"\0") + bytes(32)
"""The start of a ZMTP 3.0 connection, which needs no key."""


def is_disconnected_after(data):
    """Send bytes to an inbox, and return whether it closes the connection well before ZeroMQ's
    default timeout of 30 s.
    """
    with contextlib.closing(wire.Wire(wire.new_key(), "127.0.0.1")) as inbox:
        host, port = inbox.address.split(":")
        with socket.create_connection((host, int(port)), timeout=15) as stranger:
            try:
                stranger.sendall(data)
                while stranger.recv(4096):
                    pass
            except TimeoutError:
                return False
            except ConnectionError:
                pass
    return True


@pytest.mark.parametrize(
    "data",
    [
        GREETING + b"\x06" + struct.pack(">Q", 2**30),
        GREETING + b"\x03" + struct.pack(">Q", 2**20),
        GREETING + b"\x01\x04more" * 100,
        b"\xff" + struct.pack(">Q", 2**30) + b"\x00",
    ],
    ids=["huge command", "huge part", "many parts", "ZMTP 1.0"],
)
def test_a_stranger_cannot_make_an_inbox_buffer_data(data, monkeypatch):
    monkeypatch.setattr(wire, "HANDSHAKE_MS", 60_000, raising=False)
    assert is_disconnected_after(data)


def test_a_stranger_cannot_hold_a_connection_open(monkeypatch):
    monkeypatch.setattr(wire, "HANDSHAKE_MS", 50, raising=False)
    assert is_disconnected_after(GREETING + b"\x06" + struct.pack(">Q", 1000))


def test_a_message_may_be_much_larger_than_a_frame():
    header, sent = {"text": "\n" * 100_000}, [np.arange(10**6), np.zeros((0, 3)), np.array(2.5)]
    with contextlib.closing(wire.Wire(wire.new_key(), "127.0.0.1")) as inbox:
        inbox.send(inbox.address, header, sent)
        received = next(filter(None, (inbox.receive(1.0) for _ in range(60))))
    np.testing.assert_equal(received, (header, sent))


# -- frozen workers --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("seconds", "silent", "frozen"),
    [
        (3, lambda t: t > 0.2, True),
        (3, lambda t: 0.2 < t < 2.8, True),
        (6, lambda t: t % 2 > 0.15, True),
        (3, lambda t: 1 < t < 2.2, False),
        (3, lambda t: t % 0.8 > 0.15, False),
        (60, lambda t: t % 3 > 0.15, False),
    ],
    ids=["until the stop", "resumes", "repeatedly", "one pause", "busy machine", "large model"],
)
def test_which_silences_count_as_frozen(seconds, silent, frozen):
    watchdog = Watchdog(max_step_s=0.4)
    for now_s in np.arange(0, seconds, 0.1):
        watchdog.tick(now_s)
        watchdog.note_message(0)
        if not silent(now_s):
            watchdog.note_message(1)
    assert list(watchdog.frozen()) == [1] * frozen


def test_a_stalled_coordinator_or_a_death_is_not_a_frozen_worker():
    watchdog = Watchdog(max_step_s=0.4)
    watchdog.tick(0.0)
    watchdog.note_message(0)
    watchdog.tick(10.0)
    assert not watchdog.frozen()
    for now_s in range(11, 20):
        watchdog.tick(now_s)
    assert watchdog.frozen()
    watchdog.died(0)
    assert not watchdog.frozen()


@slow
@pytest.mark.parametrize(
    ("freeze_at", "resume_at", "message"),
    [
        (0.0, 0.9, r"worker 1 .*\d s\b"),
        (0.0, None, r"worker 1 .*\d s\b"),
        (1.0, None, "worker 1 .*stop"),
    ],
)
def test_a_frozen_worker_gives_a_warning(
    pool, tmp_path, monkeypatch, freeze_at, resume_at, message
):
    """The coordinator's own loop sends the signals, at shares of the run, so their timing does
    not depend on the load.
    """
    beat, finish, frozen = coordinator.Coordinator.beat, coordinator.Coordinator._finish, []

    def signal_worker(share):
        if share >= freeze_at and not frozen:
            (log,) = tmp_path.rglob("1_*.jsonl")
            for child in psutil.Process().children():
                with contextlib.suppress(psutil.Error):
                    frozen.extend(child for file in child.open_files() if file.path == str(log))
            frozen[0].suspend()
        if resume_at is not None and share >= resume_at:
            frozen[0].resume()

    def beat_and_signal(self):
        if self._running:
            signal_worker(min(self.clock.now_ns() / 4e9, 0.99))
        beat(self)

    def signal_and_finish(self):
        signal_worker(1.0)
        if resume_at is None:
            monkeypatch.setattr(coordinator, "SILENT_S", 1.0)
        # Worker 0 is given the time that it needs, so that only worker 1 can miss the
        # shortened deadline.
        self.send_to(0, "stop")
        self._futures[0].result()
        finish(self)

    monkeypatch.setattr(coordinator.Coordinator, "beat", beat_and_signal)
    monkeypatch.setattr(coordinator.Coordinator, "_finish", signal_and_finish)
    # With a stop by time, worker 1 would end by itself before a freeze at the very end.
    stop = d.StopAtGradients(20) if freeze_at else 4.0
    try:
        with pytest.warns(UserWarning, match=message):
            run_live(pool, cluster=d.Cluster(Constant(0.05)), stop=stop, folder=tmp_path)
    finally:
        for process in frozen:
            process.resume()


@slow
def test_a_planned_outage_or_a_long_gradient_is_not_a_frozen_worker(pool):
    cluster = d.Cluster(
        Constant(0.05), speeds=(1.0, 0.01, 1.0), faults=d.Faults(down=((2, 0.0, 10.0),))
    )
    result = run_live(pool, cluster=cluster, stop=3.0, n=3)
    assert result.trace.gradients_of_workers[1:].tolist() == [0, 0]
