"""Finds the etcd stores of a running cluster, which no listing of keys shows."""

import json
from collections.abc import Callable, Iterable
from typing import Any

from comity.formats.keyspace_names import store_key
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


def unreserved_stores(call: Callable[..., Any], keyspaces: Iterable[bytes]) -> list[bytes]:
    """Return those of the keyspaces that hold nothing but a map which is not reserved, as in format 17."""

    def holds_only_map(name: bytes) -> bool:
        key = store_key(name.decode())
        return call(b"TYPE", key) == b"revmap" and bool(call(b"KEYS", name + b":*") == [key])

    return [*filter(holds_only_map, keyspaces)]


def describe(keyspace: bytes) -> str:
    """Return how to call a store in a sentence."""
    return f"the etcd store in keyspace '{keyspace.decode()}'"
