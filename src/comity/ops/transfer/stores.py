"""Finds the etcd stores of a running cluster, which no listing of keys shows."""

import json
from collections.abc import Callable
from typing import Any

from comity.keyspaces.stores import PROTOCOL
from comity.ops.transfer.connection import is_error

COPYING = (b"REV.COPYING",)
"""Lets a connection's other commands reach the stores; see `comity.security.reserved`."""


def reserved_keyspaces(call: Callable[..., Any]) -> list[bytes]:
    """Return the keyspaces of a comity cluster's stores. `call` returns a reply, which may be an error."""
    rows = call(b"KEYSPACE", b"LIST")
    names = [] if is_error(rows) else [name for name, mode, *_ in rows if mode.decode() == PROTOCOL]
    described = {name: call(b"KEYSPACE", b"INFO", name) for name in names}
    return [
        name for name, info in described.items() if not is_error(info) and json.loads(info).get("is_reserved")
    ]


def describe(keyspace: bytes) -> str:
    """Return how to call a store in a sentence."""
    return f"the etcd store in keyspace '{keyspace.decode()}'"
