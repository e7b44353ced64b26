"""Dropped statements: calls, augmented assignments, and assignments and deletions of attributes and items.

One is triggered when it runs, unless it plainly sets an attribute to the value that it has. A statement
whose loss would only leave a name or an attribute undefined is not dropped.
"""

import ast
from collections.abc import Iterator

from tools.guards.sites import Site, call, helper, in_functions

CONSTRUCTORS = ("__init__", "__post_init__", "__new__", "__setstate__")


def _binds_name(node: ast.stmt) -> bool:
    parts = [node.value] if isinstance(node, ast.AugAssign) else [node]
    names = (each for part in parts for each in ast.walk(part) if isinstance(each, ast.Name))
    return any(not isinstance(each.ctx, ast.Load) for each in names if each not in _loop_variables(node))


def _loop_variables(node: ast.stmt) -> list[ast.AST]:
    loops = [each for each in ast.walk(node) if isinstance(each, ast.comprehension)]
    return [each for loop in loops for each in ast.walk(loop.target)]


def _can_be_dropped(node: ast.AST, function: ast.FunctionDef) -> bool:
    constructs = function.name in CONSTRUCTORS
    match node:
        case ast.Expr(ast.Call(ast.Attribute(attr="__init__" | "__setattr__"))) if constructs:
            return False
        case ast.Assign(targets) if constructs:
            return all(isinstance(each, ast.Subscript) for each in targets) and not _binds_name(node)
        case ast.Expr(ast.Call() | ast.Await() | ast.YieldFrom()) | ast.Assign() | ast.AugAssign():
            return not _binds_name(node)
    return isinstance(node, ast.Delete) and not _binds_name(node)


def _rewrite(node: ast.stmt, ask: ast.Call) -> ast.stmt:
    match node:
        case ast.Assign([ast.Attribute(ast.Name() as owner, attribute)], ast.Name() | ast.Constant() as new):
            old = call("getattr", owner, ast.Constant(attribute), ast.Constant(...))
            ask = helper("changes", ask, old, new)
    return ast.If(ast.UnaryOp(ast.Not(), ask), [node], [])


def sites(tree: ast.Module) -> Iterator[Site]:
    for node, scope in in_functions(tree):
        if _can_be_dropped(node, scope[-1]):
            yield Site(node, scope, "pass", _rewrite)
