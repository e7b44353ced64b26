"""Find import cycles, including imports under TYPE_CHECKING and inside functions.

    python tools/import_cycles.py comity.node comity.store

If the given packages have a cycle, prints one and exits with 1. Modules in a cycle can only be read, tested
and changed together.
"""

import sys
from graphlib import CycleError, TopologicalSorter

import grimp

PACKAGES = ["comity", "comity_selftest"]


def find_cycle(packages: list[str]) -> list[str]:
    """Return modules of which each imports the next, ending with the first, or [] if there is no cycle."""
    graph = grimp.build_graph(*PACKAGES, exclude_type_checking_imports=False, cache_dir=None)
    within = tuple(f"{package}." for package in packages)
    names = sorted(module for module in graph.modules if f"{module}.".startswith(within))
    importers = {
        name: sorted(graph.find_modules_that_directly_import(name).intersection(names) - {name})
        for name in names
    }
    try:
        TopologicalSorter(importers).prepare()
    except CycleError as error:
        return list(error.args[1])
    return []


if __name__ == "__main__":
    if cycle := find_cycle(sys.argv[1:] or PACKAGES):
        sys.exit(f"import cycle: {' -> '.join(cycle)}")
