"""A place in the source where a mutant can be switched on, and what the three kinds of mutant share."""

import ast
import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef
# What only reports: the objects of logs, metrics and traces, the calls that write to them, and counters.
REPORTERS = r"(^|[._])(logger|metrics?|stats|statistics|tracer|sampler|observers|interruptions|latency)[.\[]"
REPORTING_CALL = re.compile(
    rf"{REPORTERS}|(^|\.)_?(debug|info|warn|warning|print|log_event|log_command_failure|trace|context\.note)$"
)
COUNTER = re.compile(
    rf"""{REPORTERS}|\.(trace|hits|misses|admin_operations|submitted_commands|malformed|frames_recovered
    |(campaign|command_exception|expired_key|published_entry)_count|counts\['\w+'\])$""",
    re.VERBOSE,
)


class Site(NamedTuple):
    node: ast.AST
    scope: tuple
    change: str
    rewrite: Callable[[ast.AST, ast.Call], ast.AST]
    """Given the node and a call that asks whether the mutant is on, returns the node with its switch."""


def call(function: str, *arguments: ast.expr) -> ast.Call:
    return ast.Call(ast.Name(function, ast.Load()), list(arguments), [])


def helper(function: str, ask: ast.Call, *arguments: ast.expr) -> ast.Call:
    """Call a function of `switches`, which asks the switch only if the mutant would differ."""
    return call(f"_guard_{function}", ask.func, *ask.args, *arguments)


def _only_reports(node: ast.AST) -> bool:
    match node:
        case ast.Expr(ast.Call(function)):
            return bool(REPORTING_CALL.search(ast.unparse(function)))
        case ast.Assign([target]) | ast.AugAssign(target):
            return bool(COUNTER.search(ast.unparse(target)))
    return isinstance(node, ast.Assert | ast.Raise | ast.JoinedStr)


def in_functions(node: ast.AST, scope: tuple = ()) -> Iterator[tuple[ast.AST, tuple]]:
    """Yield the nodes in the bodies of functions with their scopes, except those that only report."""
    if isinstance(node, FUNCTIONS | ast.ClassDef):
        scope, children = (*scope, node), node.body
    elif _only_reports(node):
        return
    else:
        children = ast.iter_child_nodes(node)
        if scope and isinstance(scope[-1], FUNCTIONS):
            yield node, scope
    for child in children:
        yield from in_functions(child, scope)
