"""Disabled conditions.

A disabled condition is still evaluated, but its value is ignored: an `if` is never taken, an operand of
`and` counts as true, and an operand of `or` as false. It is triggered when the real value is the other one.
"""

import ast
from collections.abc import Iterator

from tools.guards.sites import FUNCTIONS, Site, helper


def _is_logical(node: ast.BoolOp) -> bool:
    """Tell a decision from a default value, such as `name or "default"`."""
    return isinstance(node.op, ast.And) or any(
        isinstance(each, ast.Compare | ast.UnaryOp | ast.BoolOp) for each in node.values
    )


def _site(node: ast.expr, scope: tuple, forced: bool, is_test: bool) -> Site:
    """`is_test` means that only the truth of the value is used."""

    def rewrite(node: ast.expr, ask: ast.Call) -> ast.expr:
        if not is_test:
            return helper("forced", ask, node, ast.Constant(forced))
        if forced:
            return ast.BoolOp(ast.Or(), [node, ask])
        return ast.BoolOp(ast.And(), [node, ast.UnaryOp(ast.Not(), ask)])

    return Site(node, scope, str(forced), rewrite)


def sites(node: ast.AST, scope: tuple = (), is_test: bool = False) -> Iterator[Site]:
    if isinstance(node, ast.Assert):
        return
    if isinstance(node, FUNCTIONS | ast.ClassDef):
        scope = (*scope, node)
    if scope and not isinstance(scope[-1], ast.ClassDef):
        is_predicate = getattr(scope[-1].returns, "id", None) == "bool"
        if isinstance(node, ast.If):
            yield _site(node.test, scope, False, True)
        elif isinstance(node, ast.BoolOp) and (is_test or is_predicate or _is_logical(node)):
            yield from (_site(each, scope, isinstance(node.op, ast.And), is_test) for each in node.values)
    tests = [getattr(node, "test", None), *getattr(node, "ifs", ())]
    operator = getattr(node, "op", None)
    passes_on = isinstance(operator, ast.Not) or (is_test and isinstance(node, ast.BoolOp))
    for child in ast.iter_child_nodes(node):
        yield from sites(child, scope, passes_on or child in tests)
