"""Plant random faults in the package, and report which of them the tests catch (``make mutation``).

A fault replaces one operator. It is planted in a copy of the checkout, where the tests that execute
its line then run, cheapest first and slow ones included, until one fails or the CPU time is used
up. A failure counts only if that test, run alone, fails with the fault and passes without it.

The first call runs the whole suite under coverage.py to learn which tests execute which lines.
Later calls record only the test files that have changed. A line in a shared fixture or a cached
function is credited only to the first test that needs it, so some survivors are false. Delete
``build/mutation`` after large changes of the package.
"""

from __future__ import annotations

import argparse
import ast
import contextlib
import difflib
import fnmatch
import itertools
import json
import math
import os
import random
import re
import shutil
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import coverage
import psutil

ROOT = Path(__file__).resolve().parent.parent
WORK = ROOT / "build" / "mutation"
TREE = WORK / "tree"
REPLACEMENTS = {
    "+": ["-"],
    "-": ["+"],
    "*": ["/"],
    "/": ["*"],
    "//": ["*"],
    "+=": ["-="],
    "-=": ["+="],
    "*=": ["/="],
    "/=": ["*="],
    "<": ["<=", ">="],
    "<=": ["<", ">"],
    ">": [">=", "<="],
    ">=": [">", "<"],
    "==": ["!="],
    "!=": ["=="],
    "is": ["is not"],
    "is not": ["is"],
    "in": ["not in"],
    "not in": ["in"],
    "and": ["or"],
    "or": ["and"],
}
_NUMBA_DECORATORS = re.compile(r"\b(njit|kernel|subroutine)\b")
_COLLECTION = ""  # The context of the lines that run before any test.
_PHASES = 3  # pytest reports the setup, the call and the teardown of a test.
# Most faults fail one of the first tests, so collecting all test files would be wasted.
_FIRST_BATCH = 30
_LARGEST_MEMORY_BYTES = 8 * 2**30
_COVERAGE_SETTINGS = """\
[run]
include = {tree}/decentral/*
data_file = {folder}/coverage
parallel = true
patch = _exit
context = ${{MUTATION_TEST-}}
disable_warnings = no-data-collected, module-not-measured, trace-changed
"""


@dataclass(frozen=True)
class Fault:
    """The replacement of one operator.

    Attributes:
        path: The module, relative to the checkout.
        line: The line of the operator, starting at 1.
        column: The offset of the operator in that line, in bytes.
        old: The operator.
        new: Its replacement.
        is_traceable: Whether coverage.py can credit the line to tests. It cannot if the line runs
            on import or in numba.
    """

    path: str
    line: int
    column: int
    old: str
    new: str
    is_traceable: bool

    def planted_in(self, source: bytes) -> bytes:
        """Return the source of the module with this fault."""
        lines = source.splitlines(keepends=True)
        text = lines[self.line - 1]
        lines[self.line - 1] = (
            text[: self.column] + self.new.encode() + text[self.column + len(self.old) :]
        )
        return b"".join(lines)

    def __str__(self) -> str:
        return f"{self.path}:{self.line}:{self.column + 1} `{self.old}` -> `{self.new}`"


def possible_faults(path: str, source: bytes) -> Iterator[list[Fault]]:
    """Yield the alternative faults of each operator in a module."""
    module = ast.parse(source)
    lines = source.splitlines()
    traceable_lines = _traceable_lines(module)
    for node in ast.walk(module):
        for left, right in _operand_pairs(node):
            for line in range(left.end_lineno, right.lineno + 1):
                start = left.end_col_offset if line == left.end_lineno else 0
                end = right.col_offset if line == right.lineno else None
                between = lines[line - 1][start:end].partition(b"#")[0].decode(errors="replace")
                old = between.strip(" ()")
                if old in REPLACEMENTS:
                    column = start + between.index(old)
                    is_traceable = line in traceable_lines
                    yield [
                        Fault(path, line, column, old, new, is_traceable)
                        for new in REPLACEMENTS[old]
                    ]


def _operand_pairs(node: ast.AST) -> list[tuple[ast.expr, ast.expr]]:
    match node:
        case ast.BinOp():
            operands = [node.left, node.right]
        case ast.AugAssign():
            operands = [node.target, node.value]
        case ast.Compare():
            operands = [node.left, *node.comparators]
        case ast.BoolOp():
            operands = node.values
        case _:
            operands = []
    return list(itertools.pairwise(operands))


def _traceable_lines(module: ast.Module) -> set[int]:
    lines = set()
    for node in ast.walk(module):
        if isinstance(node, ast.FunctionDef):
            decorators = " ".join(map(ast.unparse, node.decorator_list))
            if not _NUMBA_DECORATORS.search(decorators):
                lines.update(range(node.body[0].lineno, node.end_lineno + 1))
    return lines


def draw_faults(
    root: Path, seed: int, count: int, only: str, excluded: Sequence[str]
) -> list[Fault]:
    """Draw operators uniformly and without replacement from the selected modules, and
    one fault for each.
    """
    operators = []
    for module in sorted(root.glob("decentral/**/*.py")):
        path = module.relative_to(root).as_posix()
        if fnmatch.fnmatch(path, only) and not any(
            fnmatch.fnmatch(path, pattern) for pattern in excluded
        ):
            operators.extend(possible_faults(path, module.read_bytes()))
    generator = random.Random(seed)
    drawn = generator.sample(operators, min(count, len(operators)))
    return [generator.choice(alternatives) for alternatives in drawn]


class Recording:
    """One run of some test files under coverage.py, in a folder with a copy of
    the code that ran.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.test_files: list[str] = json.loads((folder / "test_files.json").read_text())
        self.durations_s: dict[str, float] = defaultdict(float)
        reports = _read_reports(folder / "reports.jsonl")
        for test, _, duration_s in reports:
            self.durations_s[test] += duration_s
        for test, outcome, _ in reports:
            if outcome != "passed":
                self.durations_s.pop(test, None)
        self._data = coverage.CoverageData(str(folder / "coverage"))
        self._data.read()

    def has_run(self, test_file: str) -> bool:
        """Return whether the present version of a test file has been recorded here."""
        if test_file not in self.test_files:
            return False
        return (self.folder / test_file).read_bytes() == (TREE / test_file).read_bytes()

    def covering_tests(self, fault: Fault) -> set[str]:
        """Return the passing tests that execute a fault's line, or its module if the line cannot
        be traced or is new.
        """
        line = self._recorded_line(fault)
        tests_by_line = self._tests_by_line(fault.path)
        runs_only_on_import = tests_by_line.get(line) == {_COLLECTION}
        if fault.is_traceable and line is not None and not runs_only_on_import:
            return tests_by_line.get(line, set()) - {_COLLECTION}
        tests = set().union(*tests_by_line.values())
        if not fault.is_traceable:
            for importer in _importers(fault.path):
                tests = tests.union(*self._tests_by_line(importer).values())
        return tests - {_COLLECTION}

    def _recorded_line(self, fault: Fault) -> int | None:
        recorded = self.folder / fault.path
        old_lines = recorded.read_bytes().splitlines() if recorded.exists() else []
        new_lines = (TREE / fault.path).read_bytes().splitlines()
        for block in difflib.SequenceMatcher(None, old_lines, new_lines).get_matching_blocks():
            if block.b < fault.line <= block.b + block.size:
                return fault.line - block.b + block.a
        return None

    def _tests_by_line(self, path: str) -> dict[int, set[str]]:
        known = {*self.durations_s, _COLLECTION}
        for measured in self._data.measured_files():
            if measured.endswith(f"/tree/{path}"):
                contexts = self._data.contexts_by_lineno(measured)
                return {line: known.intersection(tests) for line, tests in contexts.items()}
        return {}


def _importers(path: str) -> list[str]:
    package, _, name = path.removesuffix(".py").replace("/", ".").rpartition(".")
    statement = re.compile(rf"from {package}(\.{name} import| import .*\b{name}\b)")
    modules = TREE.glob("decentral/**/*.py")
    return [
        module.relative_to(TREE).as_posix()
        for module in modules
        if statement.search(module.read_text())
    ]


def _read_reports(path: Path) -> list[tuple[str, str, float]]:
    return [tuple(json.loads(line)) for line in path.read_text().splitlines()]


def copy_checkout() -> None:
    """Replace the working copy by the files of the checkout that git does not ignore."""
    shutil.rmtree(TREE, ignore_errors=True)
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(command, cwd=ROOT, text=True).split("\0"):
        if (ROOT / name).is_file():
            (TREE / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, TREE / name)


def start_pytest(arguments: Sequence[str], folder: Path, **variables: str) -> psutil.Popen:
    """Start pytest in the working copy, with its output and its reports in ``folder``."""
    reports = folder / "reports.jsonl"
    reports.write_text("")
    variables["MUTATION_REPORTS"] = str(reports)
    variables["PYTHONPATH"] = str(TREE)
    # Faulty code must not write to the user's cache.
    variables["XDG_CACHE_HOME"] = str(WORK / "cache")
    command = [sys.executable, "-m", "pytest", "-p", "tools.mutation_plugin", "-m", "", *arguments]
    with (folder / "pytest.log").open("w") as log:
        return psutil.Popen(command, cwd=TREE, env=os.environ | variables, stdout=log, stderr=log)


def update_recordings() -> dict[str, Recording]:
    """Record the test files that are new or have changed, and return the recording
    of each test file.
    """
    recordings = [
        Recording(marker.parent) for marker in sorted(WORK.glob("recording-*/test_files.json"))
    ]
    test_files = sorted(
        path.relative_to(TREE).as_posix() for path in TREE.glob("tests/**/test_*.py")
    )
    missing = [
        name for name in test_files if not any(recording.has_run(name) for recording in recordings)
    ]
    if missing:
        recordings.append(_record(missing, WORK / f"recording-{len(recordings):03}"))
    return {
        name: recording
        for recording in recordings
        for name in test_files
        if recording.has_run(name)
    }


def _record(test_files: list[str], folder: Path) -> Recording:
    print(
        f"Recording the coverage of {len(test_files)} test files. The log "
        f"is {folder / 'pytest.log'}.",
        flush=True,
    )
    shutil.rmtree(folder, ignore_errors=True)  # An interrupted recording.
    for part in ("decentral", "tests"):
        shutil.copytree(TREE / part, folder / part)
    settings = folder / "settings.ini"
    settings.write_text(_COVERAGE_SETTINGS.format(tree=TREE, folder=folder))
    arguments = ["--numprocesses", "2", "--dist", "worksteal", *test_files]
    status = start_pytest(arguments, folder, COVERAGE_PROCESS_START=str(settings)).wait()
    if status not in (0, 1):  # Tests that fail are left out later.
        sys.exit(f"pytest ended with status {status}. See {folder / 'pytest.log'}.")
    subprocess.run(
        [sys.executable, "-m", "coverage", "combine", "--quiet", f"--rcfile={settings}"], check=True
    )
    (folder / "test_files.json").write_text(json.dumps(test_files))
    return Recording(folder)


def cheapest_first(fault: Fault, recordings: dict[str, Recording]) -> list[str]:
    """Return the tests that cover a fault, ordered by their recorded duration."""
    durations_s = {}
    for recording in set(recordings.values()):
        for test in recording.covering_tests(fault):
            if recordings.get(test.partition("::")[0]) is recording:
                durations_s[test] = recording.durations_s[test]
    return sorted(durations_s, key=lambda test: (durations_s[test], test))


@dataclass(frozen=True)
class Trial:
    """The outcome of running tests until the first failure.

    Attributes:
        failed: The test that failed, or that was next when pytest crashed.
        cpu_s: The CPU time that was used, or infinity if pytest was stopped at a limit.
    """

    failed: str | None
    cpu_s: float


def run_tests(tests: list[str], limit_cpu_s: float) -> Trial:
    """Run tests in the given order until one fails or a limit is reached."""
    selection = WORK / "selection.json"
    selection.write_text(json.dumps(tests))
    test_files = sorted({test.partition("::")[0] for test in tests})
    process = start_pytest(["--exitfirst", *test_files], WORK, MUTATION_SELECTION=str(selection))
    cpu_s = _wait_within_limits(process, limit_cpu_s)
    reports = _read_reports(WORK / "reports.jsonl")
    for test, outcome, _ in reports:
        if outcome == "failed":
            return Trial(test, cpu_s)
    if math.isfinite(cpu_s) and process.wait() != 0:
        phases = Counter(test for test, _, _ in reports)
        return Trial(next((test for test in tests if phases[test] < _PHASES), tests[-1]), cpu_s)
    return Trial(None, cpu_s)


def is_confirmed(fault: Fault, test: str, limit_cpu_s: float) -> bool:
    """Return whether a test on its own passes without the fault, and fails with it."""
    control = run_tests([test], limit_cpu_s)
    if control.failed or math.isinf(control.cpu_s):
        return False
    with planted(fault):
        return run_tests([test], limit_cpu_s).failed is not None


def _wait_within_limits(process: psutil.Popen, limit_cpu_s: float) -> float:
    """Return the CPU time of a process and its descendants, or infinity after stopping
    them at a limit.
    """
    deadline_s = time.monotonic() + 3 * limit_cpu_s  # A deadlock uses no CPU time.
    cpu_s: dict[psutil.Process, float] = {}
    try:
        while process.poll() is None:
            memory_bytes = 0
            with contextlib.suppress(psutil.Error):
                for member in [process, *process.children(recursive=True)]:
                    times = member.cpu_times()
                    cpu_s[member] = times.user + times.system
                    memory_bytes += member.memory_info().rss
            is_late = sum(cpu_s.values()) > limit_cpu_s or time.monotonic() > deadline_s
            if is_late or memory_bytes > _LARGEST_MEMORY_BYTES:
                return math.inf
            time.sleep(0.2)
        return sum(cpu_s.values())
    finally:
        for member in cpu_s:
            with contextlib.suppress(psutil.Error):
                member.kill()


@contextlib.contextmanager
def planted(fault: Fault) -> Iterator[None]:
    """Plant a fault in the working copy for the duration of the context."""
    module = TREE / fault.path
    original = WORK / "original.py"
    shutil.copy2(module, original)
    module.write_bytes(fault.planted_in(original.read_bytes()))
    _forget(module)
    try:
        yield
    finally:
        shutil.copy2(original, module)
        _forget(module)


def _forget(module: Path) -> None:
    """Delete a module's bytecode, which Python reuses within the same second, and the results
    that decentral has cached.
    """
    for stale in [
        *module.parent.glob(f"__pycache__/{module.stem}.*"),
        *WORK.glob("cache/**/result-*.npz"),
    ]:
        stale.unlink()


def judge(fault: Fault, tests: list[str], limit_cpu_s: float) -> tuple[str, str]:
    """Return the verdict on a fault, which is "caught", "survived" or
    "unexecuted", and the reason.
    """
    if not tests:
        return "unexecuted", "no test executes this line"
    used_cpu_s = 0.0
    batches = [tests[:_FIRST_BATCH], tests[_FIRST_BATCH:]]
    while batches := [batch for batch in batches if batch]:
        batch = batches.pop(0)
        with planted(fault):
            trial = run_tests(batch, limit_cpu_s - used_cpu_s)
        used_cpu_s += trial.cpu_s
        if trial.failed is not None:
            if is_confirmed(fault, trial.failed, limit_cpu_s):
                return "caught", f"{trial.failed}, after {used_cpu_s:.0f} CPU s"
            # The failure had another cause.
            batches.insert(0, batch[batch.index(trial.failed) + 1 :])
        if used_cpu_s >= limit_cpu_s:
            return (
                "survived",
                f"{len(tests)} covering tests, stopped at the limit of time or memory",
            )
    return "survived", f"all {len(tests)} covering tests pass"


def main() -> None:
    """Draw the faults, judge each of them, and list those that were not caught."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--count", type=int, default=40, help="the number of faults")
    parser.add_argument(
        "--cpu-s", type=float, default=180.0, help="the CPU time of the tests for one fault"
    )
    parser.add_argument(
        "--only", default="*", help="a pattern of modules, such as 'decentral/cost/*'"
    )
    parser.add_argument("--exclude", nargs="*", default=[], help="patterns of modules to leave out")
    options = parser.parse_args()

    faults = draw_faults(ROOT, options.seed, options.count, options.only, options.exclude)
    if not faults:
        parser.error("There is nothing to plant. Check --count, --only and --exclude.")
    copy_checkout()
    recordings = update_recordings()
    missed = []
    for number, fault in enumerate(faults, start=1):
        verdict, reason = judge(fault, cheapest_first(fault, recordings), options.cpu_s)
        print(f"{number:3} {verdict:10} {fault}: {reason}", flush=True)
        if verdict != "caught":
            missed.append((verdict, fault))
    print(
        f"\nSeed {options.seed}: {len(faults) - len(missed)} of {len(faults)} faults were caught."
    )
    for verdict, fault in missed:
        text = (TREE / fault.path).read_text().splitlines()[fault.line - 1]
        print(f"{verdict:10} {fault}\n    {text.strip()}")


if __name__ == "__main__":
    main()
