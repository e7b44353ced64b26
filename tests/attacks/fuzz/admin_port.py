"""Fuzzer input for the admin port: valid HTTP requests, randomly mutated."""

import json
from collections.abc import Iterator
from typing import Any

import h11
import msgspec
from tests.attacks.fuzz.mutator import Mutator

from comity.replica import AddMember, PromoteMember, RemoveMember, ReplaceMembers, SeededRng
from comity.server.admin.routes import _parse_member_operation

PATHS = ("/health", "/status", "/metrics", "/members", "/", "/%00", "/status?x=1")
METHODS = ("GET", "GET", "POST", "POST", "HEAD", "PUT", "OPTIONS")
UNKNOWN_NODE = 99
REQUESTS: tuple[dict[str, Any], ...] = (
    {"action": "add", "node": UNKNOWN_NODE, "peer": "127.0.0.1:1", "redis": "127.0.0.1:2"},
    {"action": "promote", "node": UNKNOWN_NODE},
    {"action": "remove", "node": UNKNOWN_NODE},
    {"action": "replace", "voters": [UNKNOWN_NODE, "x"]},
    {"action": "transfer", "node": UNKNOWN_NODE},
    {"action": "remove", "node": UNKNOWN_NODE, "keyspace": "kept-chain"},
)


def changes_membership(body: bytes) -> bool:
    """Return whether the request is a valid change of the real membership, which the fuzzer must not send."""
    try:
        operation = _parse_member_operation(msgspec.json.decode(body, type=dict[str, Any]))
    except msgspec.DecodeError, UnicodeDecodeError, KeyError, ValueError, TypeError:
        return False
    if isinstance(operation, AddMember):
        return operation.member.node != UNKNOWN_NODE
    if isinstance(operation, PromoteMember | RemoveMember):
        return operation.node != UNKNOWN_NODE
    return isinstance(operation, ReplaceMembers)


def conversations(seed: int) -> Iterator[list[bytes]]:
    """Yield, for one connection at a time, the chunks to send."""
    rng = SeededRng(seed, "admin port")
    changes = Mutator(rng)
    while True:
        order: Any = rng.pick(REQUESTS)
        if rng.chance(0.7):
            order = changes.changed(order)
        body = json.dumps(order, default=repr).encode()
        if rng.chance(0.2):
            body = changes.damaged(body)
        method = rng.pick(METHODS)
        if method == "POST" and changes_membership(body):
            continue
        headers = [
            ("Host", "127.0.0.1"),
            ("Content-Type", "application/json"),
            ("Content-Length", str(len(body))),
        ]
        if rng.chance(0.2):
            headers.append(("Expect", "100-continue"))
        if rng.chance(0.1):
            headers += [(f"X-{number}", "x" * 100) for number in range(rng.below(200))]
        client = h11.Connection(h11.CLIENT)
        head = client.send(h11.Request(method=method, target=rng.pick(PATHS), headers=headers))
        data = (head or b"") + body
        if rng.chance(0.5):
            data = changes.damaged(data)
        if rng.chance(0.05):
            data = changes.noise(4000)
        yield changes.pieces(data * rng.pick((1, 1, 1, 3)))
