"""An import-linter contract that forbids import cycles between files.

The built-in contract ``acyclic_siblings`` compares whole subpackages. It does not see cycles
through an ``__init__.py``.
"""

from __future__ import annotations

import graphlib
import itertools

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, fields, output


class NoImportCycles(Contract):
    """No file of ``package`` imports itself through other files, or imports from the
    ``__init__.py`` of a package above it.

    Imports inside functions and under ``TYPE_CHECKING`` count. A subpackage may import the
    top-level package, as the command line does, as long as that closes no cycle.
    """

    package = fields.StringField()

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:
        """Return the violations, each as a list of ``(importer, imported)`` pairs
        under a heading.
        """
        root = str(self.package)
        modules = {root, *graph.find_descendants(root)}
        imports = {
            name: graph.find_modules_directly_imported_by(name) & modules
            for name in sorted(modules)
        }
        violations = [
            (
                "Import from the module that defines the name, not from your own package:",
                [(name, other)],
            )
            for name, imported in imports.items()
            for other in sorted(imported)
            if name.startswith(f"{other}.") and (other != root or name.count(".") == 1)
        ]
        while cycle := _find_cycle(imports):
            violations.append(("These imports form a cycle:", cycle))
            importer, imported = cycle[0]
            imports[importer].remove(imported)
        lines = [
            (heading, [_describe(graph, *pair) for pair in pairs]) for heading, pairs in violations
        ]
        return ContractCheck(kept=not violations, metadata={"violations": lines})

    def render_broken_contract(self, check: ContractCheck) -> None:
        """Print every violation with its line numbers."""
        for heading, lines in check.metadata["violations"]:
            output.print_error(heading, bold=True)
            for line in lines:
                output.print_error(f"    {line}", bold=False)
            output.new_line()


def _find_cycle(imports: dict[str, set[str]]) -> list[tuple[str, str]]:
    """Return the imports of one cycle, or an empty list if there is none."""
    try:
        graphlib.TopologicalSorter(imports).prepare()
    except graphlib.CycleError as error:
        names = error.args[1][::-1]
        return list(itertools.pairwise(names))
    return []


def _describe(graph: ImportGraph, importer: str, imported: str) -> str:
    details = graph.get_import_details(importer=importer, imported=imported)
    return (
        f"{importer} -> {imported} "
        f"(line {', '.join(str(detail['line_number']) for detail in details)})"
    )
