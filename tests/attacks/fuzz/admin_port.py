"""Fuzzer input for the admin port: valid HTTP requests, randomly mutated."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import h11
import msgspec
from tests.attacks.fuzz.changes import Changes

from comity.replica import AddMember, PromoteMember, RemoveMember, ReplaceMembers, SeededRng
from comity.server.admin import _operation

PATHS = ("/health", "/status", "/metrics", "/members", "/", "/%00", "/status?x=1")
METHODS = ("GET", "GET", "POST", "POST", "HEAD", "PUT", "OPTIONS")
NOBODY = 99
ORDERS: tuple[dict[str, Any], ...] = (
    {"action": "add", "node": NOBODY, "peer": "127.0.0.1:1", "redis": "127.0.0.1:2"},
    {"action": "promote", "node": NOBODY},
    {"action": "remove", "node": NOBODY},
    {"action": "replace", "voters": [NOBODY, "x"]},
    {"action": "transfer", "node": NOBODY},
    {"action": "remove", "node": NOBODY, "keyspace": "kept-chain"},
)


def is_followed(body: bytes) -> bool:
    """Return whether the request is a valid change of the real membership, which the fuzzer must not send."""
    try:
        operation = _operation(msgspec.json.decode(body, type=dict[str, Any]))
    except (msgspec.DecodeError, UnicodeDecodeError, KeyError, ValueError, TypeError):
        return False
    if isinstance(operation, AddMember):
        return operation.member.node != NOBODY
    if isinstance(operation, PromoteMember | RemoveMember):
        return operation.node != NOBODY
    return isinstance(operation, ReplaceMembers)


def conversations(seed: int) -> Iterator[list[bytes]]:
    """Yield, for one connection at a time, the chunks to send."""
    stream = SeededRng(seed, "admin port")
    changes = Changes(stream)
    while True:
        order: Any = stream.pick(ORDERS)
        if stream.chance(0.7):
            order = changes.changed(order)
        body = json.dumps(order, default=repr).encode()
        if stream.chance(0.2):
            body = changes.damaged(body)
        method = stream.pick(METHODS)
        if method == "POST" and is_followed(body):
            continue
        headers = [
            ("Host", "127.0.0.1"),
            ("Content-Type", "application/json"),
            ("Content-Length", str(len(body))),
        ]
        if stream.chance(0.2):
            headers.append(("Expect", "100-continue"))
        if stream.chance(0.1):
            headers += [(f"X-{number}", "x" * 100) for number in range(stream.below(200))]
        client = h11.Connection(h11.CLIENT)
        head = client.send(h11.Request(method=method, target=stream.pick(PATHS), headers=headers))
        data = (head or b"") + body
        if stream.chance(0.5):
            data = changes.damaged(data)
        if stream.chance(0.05):
            data = changes.noise(4000)
        yield changes.pieces(data * stream.pick((1, 1, 1, 3)))
