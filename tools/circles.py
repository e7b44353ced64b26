"""Find import cycles, including imports under TYPE_CHECKING and inside functions.

    python tools/circles.py comity.node comity.store

Prints the cycles in the given packages, and exits with 1 if there are any. Modules in a cycle can only be
read, tested and changed together.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping

import grimp


def circles(imports: Mapping[str, Iterable[str]]) -> list[list[str]]:
    """Return the strongly connected components of the import graph that have several modules
    (Tarjan 1972).
    """
    indices: dict[str, int] = {}
    lowest: dict[str, int] = {}
    path: list[str] = []
    found: list[list[str]] = []

    def visit(module: str) -> None:
        indices[module] = lowest[module] = len(indices)
        path.append(module)
        for imported in imports[module]:
            if imported not in indices:
                visit(imported)
            if imported in path:
                lowest[module] = min(lowest[module], lowest[imported])
        if lowest[module] == indices[module]:
            start = path.index(module)
            if len(path) - start > 1:
                found.append(sorted(path[start:]))
            del path[start:]

    for module in imports:
        if module not in indices:
            visit(module)
    return found


def main(packages: list[str]) -> int:
    """Print the import cycles in these packages, and return their number."""
    graph = grimp.build_graph("comity", exclude_type_checking_imports=False, cache_dir=None)
    within = tuple(f"{package}." for package in packages)
    names = sorted(module for module in graph.modules if f"{module}.".startswith(within))
    imports = {
        name: sorted(graph.find_modules_directly_imported_by(name).intersection(names)) for name in names
    }
    found = circles(imports)
    for circle in found:
        print(f"{len(circle)} modules import each other in a circle: {', '.join(circle)}")
    return len(found)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:] or ["comity"]) > 0)
