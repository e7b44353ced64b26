"""What clients do with values that have elements, and what the answers promise.

Most answers are judged by nobody: all replicas must come to the same values. But a value has as many elements
as it says; and whoever was told that a field has expired speaks for all clients: nobody ever finds it again.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from comity.node.groups.local import LogReplicaBase
from comity.node.groups.router import KeyRouter
from comity.replica import SeededRng
from comity.simulator.errors import ViolationFound
from comity.simulator.settings import Operation

Words = tuple[str | int, ...]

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
"""Commands without their key: E and N are elements and numbers."""

COUNTS = """
local found = (redis.call('GET', KEYS[1]) or 0) + 1
redis.call('SET', KEYS[1], found)
return found
"""

SIZES = {
    "hash": ("HLEN", "HKEYS"),
    "list": ("LLEN", "LRANGE 0 -1"),
    "set": ("SCARD", "SMEMBERS"),
    "zset": ("ZCARD", "ZRANGE 0 -1"),
    "stream": ("XLEN", "XRANGE - +"),
}
"""How many elements there are, and which."""

QUEUE = (("pushed", 8), ("popped", 12))
KINDS = (("elements", 40), ("sized", 12), ("brief", 12), ("lasting", 16), *QUEUE, ("scripted", 12))
"""One of the commands; both of the sizes at once; a field that soon expires; a look at such a field;
something for a queue, and someone who waits for it; a script that counts."""
NAMES = frozenset(kind for kind, _ in KINDS)


def key_of(stream: SeededRng, kind: str) -> str:
    """The key of an operation of that kind."""
    if kind in dict(QUEUE):
        return "queue0"
    name = kind if kind == "scripted" else ""
    name = name or ("brief" if kind in ("brief", "lasting") else stream.pick(tuple(COMMANDS)))
    return f"{name}{stream.below(2)}"


def type_of(key: str) -> str:
    """What the value of a key is, from its name."""
    return key.rpartition(":")[2][:-1]


def drawn(stream: SeededRng, key: str) -> str:
    """A command, still without its key."""
    words = {"E": lambda: f"e{stream.below(40)}", "N": lambda: str(stream.below(9))}
    template = stream.pick(COMMANDS[type_of(key)])
    return " ".join(words[word]() if word in words else word for word in template.split())


class Elements:
    """What all clients together know of such values."""

    def __init__(self) -> None:
        self._written: list[tuple[str, str]] = []
        """(key, field) of each that was acknowledged."""
        self._gone: set[tuple[str, str]] = set()
        """Those that somebody was told are gone."""
        self._taken: set[tuple[str, str]] = set()
        """(key, element) of what was taken out of queues."""
        self._pushed: dict[str, set[str]] = {}
        """Queue -> what was put into it, as was acknowledged."""
        self._unknown: dict[str, int] = {}
        """Queue -> how many clients do not know whether they have taken something out."""
        self._counted: set[tuple[str, int]] = set()
        """(key, number) that scripts have counted to."""

    def commands(self, operation: Operation, stream: SeededRng) -> tuple[list[Words], Any]:
        """What is sent for an operation, and what `judge` wants to know again."""
        kind, key, value = operation.kind, operation.key, operation.value
        if kind == "sized":
            commands = [_with_key(command, key) for command in SIZES[type_of(key)]]
            return [("MULTI",), *commands, ("EXEC",)], None
        if kind == "brief":
            expires = ("HPEXPIRE", key, operation.amount, "FIELDS", 1, value)
            return [("MULTI",), ("HSET", key, value, value), expires, ("EXEC",)], None
        if kind == "lasting":
            field = stream.pick(self._written[-6:]) if self._written else (key, "none")
            return [("HGET", *field)], (field, field in self._gone)
        if kind == "pushed":
            return [("RPUSH", key, value)], None
        if kind == "popped":
            return [("BLPOP", key, "0.3")], None
        if kind == "scripted":
            return [("EVAL", COUNTS, 1, key)], None
        return [_with_key(value, key)], None

    def judge(self, operation: Operation, found: Any, reply: Any, known: bool = True) -> None:
        """An operation was answered, or nobody knows what became of it. Raises `ViolationFound`."""
        if not known and operation.kind == "popped":
            self._unknown[operation.key] = self._unknown.get(operation.key, 0) + 1
        if not known or isinstance(reply, Exception):
            return  # By a node of a version that knows no such values.
        if operation.kind == "pushed":
            self._pushed.setdefault(operation.key, set()).add(operation.value)
        if operation.kind == "sized" and reply[0] != len(reply[1]):
            raise ViolationFound(
                "elements", f"{operation.key} reports {reply[0]} elements but contains {reply[1]}"
            )
        if operation.kind == "popped" and reply is not None:
            _once(self._taken, tuple(reply), "element was popped")
        elif operation.kind == "scripted":
            _once(self._counted, (operation.key, reply), "counter value was returned")
        elif operation.kind == "brief":
            self._written.append((operation.key, operation.value))
        elif operation.kind == "lasting":
            field, gone = found
            if reply is None:
                self._gone.add(field)
            elif gone:
                raise ViolationFound(
                    "elements", f"field {field[1]} of {field[0]} reappeared after it expired"
                )

    def account(self, directories: Sequence[KeyRouter]) -> None:
        """All is quiet: what came into a queue is there, or somebody has it. Raises `ViolationFound`."""
        for key, pushed in self._pushed.items():
            having = [directory.of_key(key.encode()) for directory in directories]
            served = next((each for each in having if isinstance(each, LogReplicaBase)), None)
            if served is None:
                continue
            (reply,) = served.machine.read([[b"LRANGE", key.encode(), b"0", b"-1"]], 2)
            left = {word.decode() for word in reply.split(b"\r\n")[2::2]}
            taken = {element for queue, element in self._taken if queue == key}
            missing = pushed - left - taken
            if len(missing) > self._unknown.get(key, 0):
                raise ViolationFound("elements", f"elements {sorted(missing)} of {key} were lost")


def _once(known: set[Any], found: Any, what: str) -> None:
    """Raise `ViolationFound` where it was found before."""
    if found in known:
        raise ViolationFound("elements", f"one {what} twice: {found}")
    known.add(found)


def _with_key(command: str, key: str) -> Words:
    name, *rest = command.split()
    return (name, key, *rest)
