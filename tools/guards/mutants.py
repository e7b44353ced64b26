"""Lists the mutants of each kind in the modules that guard data."""

import ast
import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from tools.guards import conditions, operands, statements
from tools.guards.areas import SOURCE, guarding_modules
from tools.guards.sites import Site

KINDS = {"condition": conditions.sites, "operand": operands.sites, "statement": statements.sites}


@dataclass(frozen=True)
class Mutant:
    id: str  # independent of the line, so that it survives edits elsewhere
    kind: str
    file: str
    line: int
    function: str
    text: str
    change: str

    def __str__(self) -> str:
        return f"{self.id} {self.file}:{self.line} {self.function} `{self.text}` -> `{self.change}`"


def find(tree: ast.Module, file: str, kinds: Iterable[str] = KINDS) -> Iterator[tuple[Mutant, Site]]:
    for kind in kinds:
        seen: Counter[str] = Counter()
        for site in KINDS[kind](tree):
            function, text = ".".join(each.name for each in site.scope), ast.unparse(site.node)
            key = f"{file} {function} {text} {site.change}"
            seen[key] += 1
            name = hashlib.sha256(f"{key} {seen[key]}".encode()).hexdigest()[:10]
            yield Mutant(name, kind, file, site.node.lineno, function, text, site.change), site


def listed(kinds: Iterable[str] = KINDS, files: Iterable[str] | None = None) -> dict[str, Mutant]:
    """The mutants by their IDs, in those of the files that exist, or else in all modules that guard data."""
    paths = guarding_modules() if files is None else [SOURCE / file for file in sorted(set(files))]
    return {
        mutant.id: mutant
        for path in paths
        if path.exists()
        for mutant, _ in find(ast.parse(path.read_bytes()), str(path.relative_to(SOURCE)), kinds)
    }
