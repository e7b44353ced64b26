"""Wrong operands: a comparison's boundary, a missing `+ 1` or `- 1`, `min` for `max`, or another variable.

Each is triggered when its value differs from the real one.
"""

import ast
from collections.abc import Iterator
from functools import lru_cache

from tools.guards.sites import Site, helper, in_functions

BOUNDARIES = {ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt}
EXTREMES = {"min": "max", "max": "min"}
# These types say too little: an index is no stand-in for a time.
PLAIN_TYPES = ("int", "float", "str", "bytes", "bool", "object", "Any")


def _boundary(node: ast.Compare, scope: tuple) -> Site:
    operator = type(node.ops[0])

    def rewrite(node: ast.Compare, ask: ast.Call) -> ast.expr:
        return helper("boundary", ask, ast.Constant(operator.__name__), node.left, *node.comparators)

    wrong = ast.Compare(node.left, [BOUNDARIES[operator]()], node.comparators)
    return Site(node, scope, ast.unparse(wrong), rewrite)


def _off_by_one(node: ast.BinOp, scope: tuple) -> Site:
    def rewrite(node: ast.BinOp, ask: ast.Call) -> ast.expr:
        return ast.BinOp(node.left, node.op, ast.IfExp(ask, ast.Constant(0), node.right))

    return Site(node, scope, ast.unparse(node.left), rewrite)


def _other_extreme(node: ast.Call, scope: tuple) -> Site:
    other = ast.Name(EXTREMES[node.func.id], ast.Load())

    def rewrite(node: ast.Call, ask: ast.Call) -> ast.expr:
        switched = helper("extreme", ask, node.func, other, *node.args)
        switched.keywords = node.keywords
        return switched

    return Site(node, scope, ast.unparse(ast.Call(other, node.args, node.keywords)), rewrite)


@lru_cache(maxsize=8)
def _variables(function: ast.FunctionDef) -> dict[str, tuple[int, str]]:
    """The variables that are certain to have a value, with the line after which they do, and their type."""
    arguments = [*function.args.posonlyargs, *function.args.args, *function.args.kwonlyargs]
    found = {each.arg: (0, ast.unparse(each.annotation)) for each in arguments if each.annotation}
    for statement in function.body:
        for target in statement.targets if isinstance(statement, ast.Assign) else ():
            for each in getattr(target, "elts", [target]):
                if isinstance(each, ast.Name):
                    found.setdefault(each.id, (statement.end_lineno, ""))
    # A deletion, or the end of an `except ... as`, takes the value away.
    for each in ast.walk(function):
        if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Del):
            found.pop(each.id, None)
        elif isinstance(each, ast.ExceptHandler):
            found.pop(each.name, None)
    return found


def _stand_in(name: ast.Name, function: ast.FunctionDef) -> str | None:
    """The latest other variable of the same kind: its name ends in the same word, or it has the same type."""
    variables = _variables(function)
    own_type = variables.get(name.id, (0, ""))[1]
    for other, (line, other_type) in reversed(variables.items()):
        same_word = other.rpartition("_")[2] == name.id.rpartition("_")[2] != ""
        types_agree = own_type == other_type or not (own_type and other_type)
        same_type = own_type == other_type and own_type not in ("", *PLAIN_TYPES)
        if other != name.id and line < name.lineno and (same_type or (same_word and types_agree)):
            return other
    return None


def _other_variables(operands: list[ast.expr], scope: tuple) -> Iterator[Site]:
    for each in operands:
        if isinstance(each, ast.Name) and not each.id.isupper() and (other := _stand_in(each, scope[-1])):
            wrong = ast.Name(other, ast.Load())
            yield Site(each, scope, other, lambda node, ask, wrong=wrong: helper("other", ask, node, wrong))


def sites(tree: ast.Module) -> Iterator[Site]:
    for node, scope in in_functions(tree):
        match node:
            case ast.Compare(left, [operator], [right]):
                if type(operator) in BOUNDARIES:
                    yield _boundary(node, scope)
                yield from _other_variables([left, right], scope)
            case ast.BinOp(_, ast.Add() | ast.Sub(), ast.Constant(1)):
                yield _off_by_one(node, scope)
            case ast.Call(function, arguments, keywords):
                if getattr(function, "id", None) in EXTREMES:
                    yield _other_extreme(node, scope)
                yield from _other_variables([*arguments, *(each.value for each in keywords)], scope)
