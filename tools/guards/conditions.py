"""Finds conditions, and compiles a switch into each one when its module is imported.

A disabled condition is still evaluated, but its value is ignored: an `if` is never taken, an operand of
`and` counts as true, and an operand of `or` as false. The switch is asked only when the real value differs
from that one, which we call triggering the condition. So one switch serves both to record and to disable.
"""

import ast
import builtins
import hashlib
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import CodeType

from tools.guards.areas import SOURCE, guarding_modules


@dataclass(frozen=True)
class Condition:
    id: str  # independent of the line, so that it survives edits elsewhere
    file: str
    line: int
    function: str
    text: str
    forced: bool


def _is_logical(node: ast.BoolOp) -> bool:
    """Tell a decision from a default value, such as `name or "default"`."""
    return isinstance(node.op, ast.And) or any(
        isinstance(each, ast.Compare | ast.UnaryOp | ast.BoolOp) for each in node.values
    )


def _sites(node: ast.AST, scope: tuple = (), is_test: bool = False) -> Iterator[tuple]:
    """Yield each condition's expression, scope and forced value, and whether only its truth is used."""
    if isinstance(node, ast.Assert):
        return
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        scope = (*scope, node)
    if scope and not isinstance(scope[-1], ast.ClassDef):
        is_predicate = getattr(scope[-1].returns, "id", None) == "bool"
        if isinstance(node, ast.If):
            yield node.test, scope, False, True
        elif isinstance(node, ast.BoolOp) and (is_test or is_predicate or _is_logical(node)):
            yield from ((each, scope, isinstance(node.op, ast.And), is_test) for each in node.values)
    tests = [getattr(node, "test", None), *getattr(node, "ifs", ())]
    operator = getattr(node, "op", None)
    passes_on = isinstance(operator, ast.Not) or (is_test and isinstance(node, ast.BoolOp))
    for child in ast.iter_child_nodes(node):
        yield from _sites(child, scope, passes_on or child in tests)


def find(tree: ast.Module, file: str) -> Iterator[tuple[Condition, ast.expr, bool]]:
    seen: Counter[str] = Counter()
    for node, scope, forced, is_test in _sites(tree):
        function, text = ".".join(each.name for each in scope), ast.unparse(node)
        key = f"{file} {function} {text} {forced}"
        seen[key] += 1
        name = hashlib.sha256(f"{key} {seen[key]}".encode()).hexdigest()[:10]
        yield Condition(name, file, node.lineno, function, text, forced), node, is_test


def all_conditions() -> dict[str, Condition]:
    return {
        condition.id: condition
        for path in guarding_modules()
        for condition, _, _ in find(ast.parse(path.read_bytes()), str(path.relative_to(SOURCE)))
    }


def draw(ids: list[str], seed: int, count: int) -> list[str]:
    """A uniform sample, most of which stays the same when a few conditions are added or removed."""
    return sorted(ids, key=lambda each: hashlib.sha256(f"{seed} {each}".encode()).digest())[:count]


def set_switch(is_disabled: Callable[[str], bool | None]) -> None:
    def operand(value: object, name: str, forced: bool) -> object:
        return forced if bool(value) != forced and is_disabled(name) else value

    vars(builtins).update(_guard_is_disabled=is_disabled, _guard_operand=operand)


def with_switches(source: str, file: str, ids: set[str]) -> CodeType:
    tree = ast.parse(source)
    chosen = {node: (each, is_test) for each, node, is_test in find(tree, file) if each.id in ids}

    def call(function: str, *arguments: ast.expr) -> ast.Call:
        return ast.Call(ast.Name(function, ast.Load()), list(arguments), [])

    class Switches(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST:
            self.generic_visit(node)
            if node not in chosen:
                return node
            condition, is_test = chosen[node]
            name = ast.Constant(condition.id)
            if not is_test:
                return call("_guard_operand", node, name, ast.Constant(condition.forced))
            if condition.forced:
                return ast.BoolOp(ast.Or(), [node, call("_guard_is_disabled", name)])
            return ast.BoolOp(ast.And(), [node, ast.UnaryOp(ast.Not(), call("_guard_is_disabled", name))])

    return compile(ast.fix_missing_locations(Switches().visit(tree)), SOURCE / file, "exec")


def install(conditions: list[Condition]) -> None:
    """Import the modules of these conditions with switches. No source or bytecode file is changed."""
    files = {str(SOURCE / each.file): each.file for each in conditions}
    ids = {each.id for each in conditions}

    class Loader(SourceFileLoader):
        def get_code(self, fullname: str) -> CodeType:
            return with_switches(Path(self.path).read_text(), files[self.path], ids)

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
