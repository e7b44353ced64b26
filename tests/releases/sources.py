"""The modules and syntax trees of the comity package that this interpreter imports."""

import ast
import contextlib
import functools
import gc
import importlib
from pathlib import Path

import comity

PACKAGE = Path(comity.__file__).parent
CHECKOUT = PACKAGE.parents[1]


@functools.cache
def _paths():
    """The file of each module, by module name. Skeletons are templates for users and are left out."""
    paths = {}
    for path in sorted(PACKAGE.rglob("*.py")):
        parts = path.relative_to(PACKAGE.parent).with_suffix("").parts
        if "skeletons" not in parts and parts[-1] != "__main__":
            paths[".".join(parts).removesuffix(".__init__")] = path
    return paths


def module_names():
    return list(_paths())


@functools.cache
def syntax_tree(module_name):
    return ast.parse(_paths()[module_name].read_text())


@functools.cache
def modules():
    """Every module, imported."""
    return [importlib.import_module(name) for name in module_names()]


@functools.cache
def _nodes_by_type(module_name):
    """This takes half the time of `ast.walk`. It leaves out the `ctx` of expressions."""
    found, queue = {}, [syntax_tree(module_name)]
    for node in queue:
        found.setdefault(type(node), []).append(node)
        for field in node._fields:
            value = getattr(node, field)
            if isinstance(value, list):
                queue += [each for each in value if isinstance(each, ast.AST)]
            elif isinstance(value, ast.AST) and field != "ctx":
                queue.append(value)
    return found


@contextlib.contextmanager
def held_in_memory():
    """Parses the sources without the garbage collector, which would triple the time, and frees them after."""
    gc.collect()  # Frozen garbage would never be freed. The trees have no cycles.
    gc.disable()
    try:
        for name in module_names():
            _nodes_by_type(name)
        gc.freeze()
    finally:
        gc.enable()
    try:
        yield
    finally:
        syntax_tree.cache_clear()
        _nodes_by_type.cache_clear()
        literals.cache_clear()


def nodes(module_name, node_type):
    """The syntax nodes of one type in a module."""
    return _nodes_by_type(module_name).get(node_type, [])


def callee(call):
    """The last part of the called name: `decode` for `msgspec.json.decode(...)`."""
    return getattr(call.func, "attr", None) or getattr(call.func, "id", "")


def text_of(node):
    """The text of a str or bytes literal, or None for any other node."""
    value = node.value if isinstance(node, ast.Constant) else None
    if isinstance(value, bytes):
        return value.decode("latin-1")
    return value if isinstance(value, str) else None


@functools.cache
def literals(module_name):
    """The text of every str and bytes literal in a module, apart from docstrings."""
    docstrings = {id(each.value) for each in nodes(module_name, ast.Expr)}
    constants = (each for each in nodes(module_name, ast.Constant) if id(each) not in docstrings)
    return [text for each in constants if (text := text_of(each))]
