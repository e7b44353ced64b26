"""Reduces the tests of a release to those that a user could have written.

A top-level statement of a test file or a helper is removed if it uses any of these, itself or through a name
that another statement defines:

- a name of comity that the release does not list as public, in an import, a dotted name or a string;
- an attribute with a leading underscore, except on `self`;
- the repository: `__file__`, `tools`, `benchmarks`, or a fixture of its pytest plugins;
- the command line, whose wording is private, or another process.

A test also has to reach a public name. The result depends on the release alone, never on today's code.
"""

import ast
import enum
import re
from pathlib import PurePosixPath

UNAVAILABLE = re.compile(r"(tools|benchmarks|examples|subprocess|comity\.console\.main)\b")
PLUGIN_FIXTURES = ("rewrite", "pytester")
PRIVATE_ATTRIBUTE = re.compile(r"_(?!_|(replace|asdict|fields)$)\w+")


class Use(enum.IntEnum):
    """What a statement needs of comity. That of several parts is their maximum."""

    NOTHING = 0
    PUBLIC = 1
    PRIVATE = 2


class Selection:
    """`files` maps the paths of a release's tests to their bytes, and `public` has dotted names."""

    def __init__(self, files, public):
        self._files = files
        self._public = set(public)
        self._modules = {name.rpartition(".")[0] for name in public}
        self._uses = {}
        self.sources = {}
        """The reduced source of each file that has been read, by path."""

    def tests_in(self, path):
        """The names of the file's tests that remain."""
        uses = self._uses_in(path)
        return [name for name, use in uses.items() if name.startswith("test_") and use is Use.PUBLIC]

    def _uses_in(self, path):
        if path not in self._uses:
            self._uses[path] = {}  # For a circular import, whose names count as private.
            self._uses[path] = self._reduce(path)
        return self._uses[path]

    def _reduce(self, path):
        body = [part for statement in ast.parse(self._files[path]).body for part in _split(statement)]
        imported = {name: target for statement in body for name, target in _imports(statement)}
        uses = dict.fromkeys(("__file__", *PLUGIN_FIXTURES), Use.PRIVATE)
        conftest = str(PurePosixPath(path).with_name("conftest.py"))
        if conftest in self._files:
            tree = ast.parse(self._files[conftest])
            uses |= {each.name: Use.PRIVATE for each in tree.body if isinstance(each, ast.FunctionDef)}
        facts = [(statement, *self._inspect(statement, imported)) for statement in body]
        facts = [(statement, own, needed, _defined(statement)) for statement, own, needed in facts]
        before = None
        while uses != before:
            before, kept = dict(uses), []
            for statement, own, needed, defined in facts:
                use = max([own, *(uses[name] for name in needed if name in uses)])
                if uses.get("pytestmark") is Use.PRIVATE:
                    use = Use.PRIVATE
                uses |= {name: max(use, uses.get(name, use)) for name in defined}
                is_test = any(name.startswith("test_") for name in defined)
                if use is Use.PUBLIC or (use is Use.NOTHING and not is_test):
                    kept.append(statement)
        self.sources[path] = "\n".join(map(ast.unparse, kept)) + "\n"
        return uses

    def _inspect(self, statement, imported):
        """The statement's own use, and the names that it refers to."""
        use, needed = Use.NOTHING, set()
        for node in ast.walk(statement):
            targets = []
            match node:
                case ast.Name(id=name) | ast.arg(arg=name):
                    needed.add(name)
                case ast.Call(func=ast.Attribute(attr="usefixtures"), args=names):
                    needed |= {each.value for each in names if isinstance(each, ast.Constant)}
                case ast.Import() | ast.ImportFrom():
                    targets = [target for _, target in _imports(node)]
                case ast.Attribute(value=ast.Name(id="self")):
                    pass
                case ast.Attribute(attr=name) | ast.Constant(value=str(name)) if PRIVATE_ATTRIBUTE.fullmatch(
                    name
                ):
                    use = Use.PRIVATE
                case (
                    ast.Attribute(value=ast.Name(id=owner), attr=name)
                    | ast.Call(
                        args=[ast.Name(id=owner), ast.Constant(value=str(name)), *_]  # As in `setattr`.
                    )
                ) if owner in imported:
                    targets = [f"{imported[owner]}.{name}"]
                case ast.Constant(value=str(text)) if re.fullmatch(r"comity(\.\w+)+", text):
                    targets = [text]
            if targets:
                use = max(use, *map(self._use_of, targets))
        return use, needed

    def _use_of(self, dotted):
        if UNAVAILABLE.match(dotted):
            return Use.PRIVATE
        owner, _, name = dotted.rpartition(".")
        if dotted.startswith("tests."):
            for module, member in (dotted, ""), (owner, name), owner.rpartition(".")[::2]:
                if (path := module.replace(".", "/") + ".py") in self._files:
                    uses = self._uses_in(path)
                    return uses.get(member, Use.PRIVATE) if member else Use.NOTHING
            return Use.PRIVATE
        if dotted.partition(".")[0] != "comity":
            return Use.NOTHING
        is_member = owner in self._public and owner not in self._modules and not name.startswith("_")
        return Use.PUBLIC if is_member or dotted in self._public or dotted in self._modules else Use.PRIVATE


def _split(statement):
    """One statement for each name of an import."""
    if isinstance(statement, ast.ImportFrom):
        return [ast.ImportFrom(statement.module, [each], statement.level) for each in statement.names]
    return [statement]


def _imports(node):
    """The local name and the dotted name of everything that an import statement imports."""
    if not isinstance(node, ast.Import | ast.ImportFrom):
        return []
    prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
    return [(each.asname or each.name.partition(".")[0], prefix + each.name) for each in node.names]


def _defined(node):
    """The top-level names that a statement binds or changes. `pytestmark` stands for the whole file."""
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            is_automatic = any(
                "autouse" in ast.unparse(each) for each in node.decorator_list if isinstance(each, ast.Call)
            )
            return ["pytestmark" if is_automatic else node.name]
        case ast.Name(id=name, ctx=ast.Store()) | ast.Subscript(value=ast.Name(id=name), ctx=ast.Store()):
            return [name]
        case ast.Import() | ast.ImportFrom():
            return [name for name, _ in _imports(node)]
        case ast.Expr(value=ast.Call(func=callee)):
            return [each.id for each in ast.walk(callee) if isinstance(each, ast.Name)]
        case ast.comprehension():
            return []
    return [name for child in ast.iter_child_nodes(node) for name in _defined(child)]
