"""Only its owner assigns a connection's state, and replication groups see nothing but requests."""

from __future__ import annotations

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
OWNERS = {
    "input": ("dispatch/client_input.py",),
    "login": ("auth/acl.py",),
    "multi": ("txn/route/multi.py", "txn/route/watch.py"),
    "options": ("commands/clients.py", "commands/cluster.py", "commands/connection.py"),
    "pace": ("clients/pacing.py",),
    "session": ("commands/sessions.py",),
    "subscriber": ("commands/pubsub.py", "dispatch/tracking.py"),
    "tracing": ("clients/trace_sampler.py", "commands/tracing.py"),
}
"""The modules that may assign the fields of each part of a connection."""
FAST_PATH = {("dispatch/direct.py", name) for name in ("last_input_ns", "last_command", "received_bytes")}
"""Statistics for which a call would add to the cost of every SET and GET."""


def forbidden_assignments(module: str, source: str) -> Iterator[str]:
    """Yield the assignments to a connection, or to a part of one that the module does not own."""
    names = {"connection", "_connection", *re.findall(r"(\w+): Connection\b", source)}
    names.update(
        re.findall(r"(\w+) = (?:[\w.]+\.connection$|Connection\(|\w+_session\()", source, re.MULTILINE)
    )
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            holder = ast.unparse(node.value).rpartition(".")[2]
            if holder in names and node.attr in Connection.__struct_fields__:
                if (module, node.attr) not in FAST_PATH:
                    yield ast.unparse(node)
            elif (
                holder in OWNERS
                and hasattr(getattr(SAMPLE, holder), node.attr)
                and module not in OWNERS[holder]
            ):
                yield ast.unparse(node)


def sources(folder: str = "") -> dict[str, str]:
    return {str(path.relative_to(NODE)): path.read_text() for path in (NODE / folder).rglob("*.py")}


def test_only_owners_assign_the_state_of_a_connection() -> None:
    assert not [
        f"{module}: {target}"
        for module, source in sources().items()
        if module != "clients/connection.py"
        for target in forbidden_assignments(module, source)
    ]


@pytest.mark.parametrize(
    "code",
    [
        "request.connection.outstanding -= 1",
        "client = request.connection\nclient.deferred = True",
        "def f(reader: Connection): reader.mode, x = 1, 2",
        "connection.multi.failed = True",
        "connection.login = None",
    ],
)
def test_outside_assignment_is_detected(code: str) -> None:
    assert len(list(forbidden_assignments("dispatch/blocking.py", code))) == 1


def test_groups_know_nothing_of_connections() -> None:
    modules = sources("groups")
    del modules["groups/internal_requests.py"]  # There, the node is a client of its groups.
    pattern = re.compile(r"(?<!clients)\.connection\b|clients\.connections|\bConnection\b|\"connection\.")
    assert not [module for module, source in modules.items() if pattern.search(source)]
