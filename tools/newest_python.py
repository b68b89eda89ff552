"""Print the path of the newest Python on the PATH or in pyenv, or nothing if none is
newer than this one.
"""

import os
import subprocess
import sys
from pathlib import Path

NEWER_MINOR_VERSIONS = range(sys.version_info.minor + 1, 30)


def newest_python() -> Path | None:
    """Return an interpreter of the highest minor version that runs and can create
    virtual environments.
    """
    pyenv_root = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")
    folders = [
        *map(Path, os.get_exec_path()),
        *sorted(pyenv_root.glob("versions/*/bin"), reverse=True),
    ]
    for minor in reversed(NEWER_MINOR_VERSIONS):
        for python in (folder / f"python3.{minor}" for folder in folders):
            # pyenv also puts versions on the PATH that it refuses to run.
            if (
                python.is_file()
                and subprocess.run(
                    [python, "-c", "import ensurepip"], capture_output=True
                ).returncode
                == 0
            ):
                return python
    return None


if __name__ == "__main__":
    print(newest_python() or "")
