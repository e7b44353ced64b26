"""Compiles a switch into each mutant's place when its module is imported.

The switch is asked only when the mutant would differ from the real code, which we call triggering it. So one
switch serves both to record the triggers and to turn the mutant on.
"""

import ast
import builtins
import operator
import sys
from collections import defaultdict
from collections.abc import Callable, Collection
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType

from tools.guards.areas import SOURCE
from tools.guards.mutants import KINDS, Mutant, find
from tools.guards.sites import call

Switch = Callable[[str], bool | None]
COMPARISONS = {"Lt": operator.lt, "LtE": operator.le, "Gt": operator.gt, "GtE": operator.ge}
# Other objects count as different unless they are identical: their comparison may be slow or have effects.
SCALARS = (int, float, str, bytes)


def _changes(is_on: Switch, name: str, real: object, wrong: object) -> bool | None:
    is_same = real is wrong or (type(real) in SCALARS and type(real) is type(wrong) and real == wrong)
    return not is_same and is_on(name)


def _forced(is_on: Switch, name: str, value: object, forced: bool) -> object:
    return forced if bool(value) != forced and is_on(name) else value


def _other(is_on: Switch, name: str, real: object, wrong: object) -> object:
    return wrong if _changes(is_on, name, real, wrong) else real


def _boundary(is_on: Switch, name: str, comparison: str, left: object, right: object) -> object:
    real = COMPARISONS[comparison](left, right)
    return not real if isinstance(real, bool) and left == right and is_on(name) else real


def _extreme(is_on: Switch, name: str, real: Callable, wrong: Callable, /, *values, **options) -> object:
    items = list(values[0] if len(values) == 1 else values)
    return _other(is_on, name, real(items, **options), wrong(items, **options))


def set_switch(is_on: Switch, note: Switch = lambda _: False) -> None:
    """`note` is told of the triggers of the conditions that only count towards the reach."""
    helpers = {f"_guard{each.__name__}": each for each in (_changes, _forced, _other, _boundary, _extreme)}
    vars(builtins).update(helpers, _guard_is_on=is_on, _guard_note=note)


def with_switches(source: str, file: str, ids: Collection[str], noted: Collection[str] = ()) -> CodeType:
    tree, chosen = ast.parse(source), defaultdict(list)
    for mutant, site in find(tree, file, KINDS if ids else ["condition"]):
        if mutant.id in ids or mutant.id in noted:
            ask = call("_guard_is_on" if mutant.id in ids else "_guard_note", ast.Constant(mutant.id))
            chosen[site.node].append((site, ask))

    class Switches(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST:
            self.generic_visit(node)
            # A condition goes last, because it wraps any expression, such as a comparison with its switch.
            for site, ask in reversed(chosen.get(node, ())):
                node = ast.copy_location(site.rewrite(node, ask), node)
            return node

    return compile(ast.fix_missing_locations(Switches().visit(tree)), SOURCE / file, "exec")


def install(mutants: Collection[Mutant], noted: Collection[Mutant] = ()) -> None:
    """Import the modules of these mutants with switches. No source or bytecode file is changed."""
    files = {str(SOURCE / each.file): each.file for each in (*mutants, *noted)}
    noted_ids = {each.id for each in noted}

    class Loader(SourceFileLoader):
        def get_code(self, fullname: str) -> CodeType:
            ids = {each.id for each in mutants if each.file == files[self.path]}
            return with_switches(Path(self.path).read_text(), files[self.path], ids, noted_ids)

    class Finder:
        def find_spec(self, name: str, path: list[str] | None, target: object = None) -> ModuleSpec | None:
            spec = PathFinder.find_spec(name, path) if name.startswith("comity.") else None
            if spec and spec.origin in files:
                spec.loader = Loader(name, spec.origin)
            return spec

    set_switch(lambda _: False)
    sys.meta_path.insert(0, Finder())
    for file in files.values():
        name = "comity." + file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        __import__(name)
        if not isinstance(sys.modules[name].__loader__, Loader):
            sys.exit(f"{name} was imported too early, or from another checkout than {SOURCE}")
