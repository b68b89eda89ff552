"""Run the examples in the package's docstrings as a new user
would: ``python tests/project/docstring_examples.py``.

This script does not import ``conftest``, which enables float64. An example must import every name
that it uses, including the object that it documents. Output is compared only where an example shows
some. Files are written to the working directory.
"""

import doctest
import importlib
import sys
from pathlib import Path

import jax

import decentral


class ShownOutput(doctest.OutputChecker):
    def check_output(self, want: str, got: str, optionflags: int) -> bool:
        return not want or super().check_output(want, got, optionflags)


def main() -> int:
    runner, root = doctest.DocTestRunner(ShownOutput()), Path(decentral.__file__).parent
    for file in sorted(root.rglob("*.py")):
        if ">>>" not in file.read_text():
            continue
        module = importlib.import_module(
            ".".join(file.relative_to(root.parent).with_suffix("").parts)
        )
        for test in doctest.DocTestFinder().find(module, globs={}):
            if test.examples:
                test.globs = {"__name__": "__main__"}
                jax.config.update("jax_enable_x64", False)
                runner.run(test)
    print(f"{runner.failures} of {runner.tries} statements failed.")
    return int(runner.failures > 0 or not runner.tries)


if __name__ == "__main__":
    sys.exit(main())
