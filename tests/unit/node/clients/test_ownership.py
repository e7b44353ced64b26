"""Only its owner changes a connection's state, and replication groups see nothing but requests."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import comity.node
from comity.node.clients.connection import Connection
from comity.node.groups.internal_requests import anonymous_session

NODE = Path(comity.node.__file__).parent
SAMPLE = anonymous_session()
CONNECTION_MODULES = {
    "clients/connection.py",
    "clients/forks.py",
    "clients/held_commands.py",
    "clients/plain.py",
}
OWNERS = {
    "forecast": ("dispatch/reply_forecast.py",),
    "input": ("dispatch/client_input.py",),
    "login": ("auth/acl.py",),
    "multi": ("txn/route/multi.py", "txn/route/watch.py"),
    "options": ("commands/clients.py", "commands/cluster.py", "commands/connection.py"),
    "pace": ("clients/pacing.py",),
    "session": ("commands/sessions.py",),
    "subscriber": ("commands/pubsub/handlers.py", "dispatch/tracking.py"),
    "tracing": ("clients/trace_sampler.py", "commands/tracing.py"),
}
"""The modules that may assign the fields of each part of a connection."""
FAST_PATH = {("dispatch/direct.py", name) for name in ("last_input_ns", "last_command", "received_bytes")}
"""Statistics for which a call would add to the cost of every SET and GET."""
WAITS = {("clients/waits.py", name) for name in ("waits", "last_served_ns")}
QUEUE_MUTATORS = {
    *("append", "appendleft", "extend", "extendleft", "insert"),
    *("pop", "popleft", "remove", "clear", "reverse", "rotate"),
}


def connection_names(source: str) -> set[str]:
    """Return the names that a module gives to connections."""
    names = {"connection", "_connection", *re.findall(r"(\w+): Connection\b", source)}
    names.update(
        re.findall(r"(\w+) = (?:[\w.]+\.connection$|Connection\(|\w+_session\()", source, re.MULTILINE)
    )
    return names


def queue_changes(source: str) -> set[str]:
    """Return the expressions that change a connection's queue, directly or through a local variable."""
    if ".queue" not in source:
        return set()
    queues, found = {f"{name}.queue" for name in connection_names(source)}, set()

    def is_queue(node: ast.AST) -> bool:
        return isinstance(node, ast.Attribute) and ".".join(ast.unparse(node).split(".")[-2:]) in queues

    for function in ast.walk(ast.parse(source)):
        if not isinstance(function, ast.FunctionDef):
            continue
        nodes = list(ast.walk(function))
        aliases = {ast.unparse(target) for target, value in assignments(nodes) if is_queue(value)}
        for node in nodes:
            if isinstance(node, ast.AugAssign):
                changed = node.target
            elif (isinstance(node, ast.Attribute) and node.attr in QUEUE_MUTATORS) or (
                isinstance(node, ast.Subscript) and not isinstance(node.ctx, ast.Load)
            ):
                changed = node.value
            else:
                continue
            if is_queue(changed) or ast.unparse(changed) in aliases:
                found.add(ast.unparse(node))
    return found


def assignments(nodes: list[ast.AST]) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Yield the (target, value) of each assignment. `a, b = c, d` counts as two."""
    for node in nodes:
        if isinstance(node, ast.NamedExpr):
            yield node.target, node.value
        elif isinstance(node, ast.Assign):
            target, value = node.targets[0], node.value
            if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
                yield from zip(target.elts, value.elts, strict=False)
            else:
                yield target, value


def forbidden_assignments(module: str, source: str) -> Iterator[str]:
    """Yield the assignments to a connection, or to a part of one that the module does not own."""
    names = connection_names(source)
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            holder = ast.unparse(node.value).rpartition(".")[2]
            if holder in names and node.attr in Connection.__struct_fields__:
                if (module, node.attr) not in FAST_PATH | WAITS:
                    yield ast.unparse(node)
            elif (
                holder in OWNERS
                and hasattr(getattr(SAMPLE, holder), node.attr)
                and module not in OWNERS[holder]
            ):
                yield ast.unparse(node)


def sources(folder: str = "") -> dict[str, str]:
    return {str(path.relative_to(NODE)): path.read_text() for path in (NODE / folder).rglob("*.py")}


@pytest.mark.slow
def test_only_owners_assign_the_state_of_a_connection() -> None:
    assert not [
        f"{module}: {target}"
        for module, source in sources().items()
        if module not in CONNECTION_MODULES
        for target in forbidden_assignments(module, source)
    ]


@pytest.mark.parametrize(
    "code",
    [
        "request.connection.outstanding -= 1",
        "client = request.connection\nclient.waits = 0",
        "def f(reader: Connection): reader.mode, x = 1, 2",
        "connection.multi.failed = True",
        "connection.login = None",
    ],
)
def test_outside_assignment_is_detected(code: str) -> None:
    assert len(list(forbidden_assignments("dispatch/blocking/clients.py", code))) == 1


@pytest.mark.slow
def test_only_a_connection_changes_its_queue() -> None:
    assert not [
        f"{module}: {change}"
        for module, source in sources().items()
        if module not in CONNECTION_MODULES
        for change in queue_changes(source)
    ]


@pytest.mark.parametrize(
    ("code", "count"),
    [
        ("part.connection.queue.clear()", 1),
        ("reader.queue.appendleft(args)", 1),
        ("waiting, total = connection.queue, 1; take = waiting.popleft", 1),
        ("if queue := connection.queue: queue += commands", 1),
        ("del connection.queue[0]", 1),
        ("connection.queue[0] = args", 1),
        ("queue = connection.queue; queue.index(queue[-1])", 0),
        ("queue = stream.queue; queue.popleft()", 0),
    ],
)
def test_outside_change_of_a_queue_is_detected(code: str, count: int) -> None:
    assert len(queue_changes(f"def f(reader: Connection):\n    {code}")) == count


def test_groups_know_nothing_of_connections() -> None:
    modules = sources("groups")
    del modules["groups/internal_requests.py"]  # There, the node is a client of its groups.
    pattern = re.compile(r"(?<!clients)\.connection\b|clients\.connections|\bConnection\b|\"connection\.")
    assert not [module for module, source in modules.items() if pattern.search(source)]
