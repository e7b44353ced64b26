"""The workload on collections (hashes, lists, sets, sorted sets, streams), and the checks on its replies.

Most of its commands are checked only by the replicas converging. In addition, a collection's size must match
its elements, a hash field that any client saw expire must never reappear, and queues must neither lose nor
duplicate elements.
"""

from collections.abc import Sequence
from typing import Any

from comity.node.groups.local import LogReplicaBase
from comity.node.groups.routing_table import RoutingTable
from comity.replica import SeededRng
from comity.simulator.errors import ViolationFound
from comity.simulator.settings import Operation

Words = tuple[str | int, ...]
"""A command as its name and arguments."""

COMMANDS = {
    "hash": (
        "HSET E E E E",
        "HSET E N",
        "HINCRBY n 1",
        "HDEL E E",
        "HPEXPIRE 300 FIELDS 2 E E",
        "HGETALL",
        "DEL",
    ),
    "list": (
        "RPUSH E E E",
        "LPUSH E",
        "LPOP",
        "RPOP 2",
        "LSET 0 E",
        "LTRIM 0 30",
        "LREM 1 E",
        "LRANGE 0 -1",
        "DEL",
    ),
    "set": ("SADD E E E E", "SREM E E", "SPOP 2", "SMEMBERS", "DEL"),
    "zset": (
        "ZADD N E N E N E",
        "ZINCRBY N E",
        "ZREM E E",
        "ZPOPMIN",
        "ZREMRANGEBYSCORE 0 N",
        "ZRANGE 0 -1",
        "DEL",
    ),
    "stream": ("XADD * E E", "XADD MAXLEN 9 * E E", "XTRIM MAXLEN 4", "XRANGE - +"),
}
"""Command templates by type, without the key. E stands for a random element and N for a random number."""

INCREMENT_SCRIPT = """
local found = (redis.call('GET', KEYS[1]) or 0) + 1
redis.call('SET', KEYS[1], found)
return found
"""

SIZE_CHECK_COMMANDS = {
    "hash": ("HLEN", "HKEYS"),
    "list": ("LLEN", "LRANGE 0 -1"),
    "set": ("SCARD", "SMEMBERS"),
    "zset": ("ZCARD", "ZRANGE 0 -1"),
    "stream": ("XLEN", "XRANGE - +"),
}
"""For each type, the commands that return its size and its elements."""

QUEUE_KINDS = (("pushed", 8), ("popped", 12))
WEIGHTED_KINDS = (
    ("elements", 40),
    ("sized", 12),
    ("brief", 12),
    ("lasting", 16),
    *QUEUE_KINDS,
    ("scripted", 12),
)
"""Weighted operation kinds: a random command, a size check, writing a field with a short TTL, reading such a
field, a queue push, a blocking pop, and a script that increments a counter.
"""
KIND_NAMES = frozenset(kind for kind, _ in WEIGHTED_KINDS)


def key_of(stream: SeededRng, kind: str) -> str:
    """Choose a key for an operation of the given kind."""
    if kind in dict(QUEUE_KINDS):
        return "queue0"
    name = kind if kind == "scripted" else ""
    name = name or ("brief" if kind in ("brief", "lasting") else stream.pick(tuple(COMMANDS)))
    return f"{name}{stream.below(2)}"


def type_of(key: str) -> str:
    """Return the data type that a key's name encodes."""
    return key.rpartition(":")[2][:-1]


def random_command(stream: SeededRng, key: str) -> str:
    """Generate a random command for the type of `key`, without the key itself."""
    words = {"E": lambda: f"e{stream.below(40)}", "N": lambda: str(stream.below(9))}
    template = stream.pick(COMMANDS[type_of(key)])
    return " ".join(words[word]() if word in words else word for word in template.split())


class CollectionChecker:
    """Builds the commands of collection operations, and checks their replies across all clients."""

    def __init__(self) -> None:
        self._fields_with_ttl: list[tuple[str, str]] = []
        """(key, field) of each acknowledged field with a TTL."""
        self._expired_fields: set[tuple[str, str]] = set()
        """The fields that some client has seen expire."""
        self._popped: set[tuple[str, str]] = set()
        """(key, element) of each element popped from a queue."""
        self._pushed: dict[str, set[str]] = {}
        """Queue -> elements whose push was acknowledged."""
        self._indeterminate_pops: dict[str, int] = {}
        """Queue -> number of pops with an unknown outcome."""
        self._script_results: set[tuple[str, int]] = set()
        """(key, value) of each result of the increment script."""

    def commands(self, operation: Operation, stream: SeededRng) -> tuple[list[Words], Any]:
        """Return an operation's commands, and the context to pass to `check_reply`."""
        kind, key, value = operation.kind, operation.key, operation.value
        if kind == "sized":
            commands = [_with_key(command, key) for command in SIZE_CHECK_COMMANDS[type_of(key)]]
            return [("MULTI",), *commands, ("EXEC",)], None
        if kind == "brief":
            expires = ("HPEXPIRE", key, operation.amount, "FIELDS", 1, value)
            return [("MULTI",), ("HSET", key, value, value), expires, ("EXEC",)], None
        if kind == "lasting":
            field = stream.pick(self._fields_with_ttl[-6:]) if self._fields_with_ttl else (key, "none")
            return [("HGET", *field)], (field, field in self._expired_fields)
        if kind == "pushed":
            return [("RPUSH", key, value)], None
        if kind == "popped":
            return [("BLPOP", key, "0.3")], None
        if kind == "scripted":
            return [("EVAL", INCREMENT_SCRIPT, 1, key)], None
        return [_with_key(value, key)], None

    def check_reply(self, operation: Operation, context: Any, reply: Any, known: bool = True) -> None:
        """Check an operation's reply or, if not `known`, note that its outcome is unknown. Raises
        `ViolationFound`.
        """
        if not known and operation.kind == "popped":
            self._indeterminate_pops[operation.key] = self._indeterminate_pops.get(operation.key, 0) + 1
        if not known or isinstance(reply, Exception):
            return  # An error comes from a node whose release does not support collections.
        if operation.kind == "pushed":
            self._pushed.setdefault(operation.key, set()).add(operation.value)
        if operation.kind == "sized" and reply[0] != len(reply[1]):
            raise ViolationFound(
                "elements", f"{operation.key} reports {reply[0]} elements but contains {reply[1]}"
            )
        if operation.kind == "popped" and reply is not None:
            _check_unique(self._popped, tuple(reply), "element was popped")
        elif operation.kind == "scripted":
            _check_unique(self._script_results, (operation.key, reply), "counter value was returned")
        elif operation.kind == "brief":
            self._fields_with_ttl.append((operation.key, operation.value))
        elif operation.kind == "lasting":
            field, gone = context
            if reply is None:
                self._expired_fields.add(field)
            elif gone:
                raise ViolationFound(
                    "elements", f"field {field[1]} of {field[0]} reappeared after it expired"
                )

    def check_queues(self, tables: Sequence[RoutingTable]) -> None:
        """Check, after recovery, that every pushed element is still queued or was popped.

        Each pop with an unknown outcome excuses one missing element. Raises `ViolationFound`.
        """
        for key, pushed in self._pushed.items():
            having = [table.route_key(key.encode()) for table in tables]
            served = next((each for each in having if isinstance(each, LogReplicaBase)), None)
            if served is None:
                continue
            (reply,) = served.machine.read([[b"LRANGE", key.encode(), b"0", b"-1"]], 2)
            left = {word.decode() for word in reply.split(b"\r\n")[2::2]}
            taken = {element for queue, element in self._popped if queue == key}
            missing = pushed - left - taken
            if len(missing) > self._indeterminate_pops.get(key, 0):
                raise ViolationFound("elements", f"elements {sorted(missing)} of {key} were lost")


def _check_unique(known: set[Any], found: Any, what: str) -> None:
    """Add `found` to `known`, and raise `ViolationFound` if it was there already."""
    if found in known:
        raise ViolationFound("elements", f"one {what} twice: {found}")
    known.add(found)


def _with_key(command: str, key: str) -> Words:
    name, *rest = command.split()
    return (name, key, *rest)
