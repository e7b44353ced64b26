"""Fills a keyspace up to its backend's limits, and compares all kinds of listing with what was stored."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any

from comity.protocols.engine.contract import ANSWER_BYTES, Abilities
from comity.replica import SeededRng
from comity.simulator.errors import ViolationFound
from comity.simulator.sim_profiles import NAME

PREFIX = f"{NAME}:{{a}}stock:"
CREATIONS = {"string": ("SET", 1), "set": ("SADD", 1), "hash": ("HSET", 1, 1), "zset": ("ZADD", 1, 1)}
EXPIRY_MS = 60_000


@dataclass
class Inventory:
    """One client of a cluster without faults. `send` runs a pipeline, and returns its replies."""

    send: Callable[[Sequence[Sequence[object]]], list[Any]]
    stream: SeededRng
    types: dict[str, str]
    """The type of each key that exists, without those that expire."""

    def retry_across(self, migrate: Callable[[bool], None]) -> None:
        """Move the keys out of the backend and back, and repeat earlier requests. None may run twice."""
        key, sent = f"{PREFIX}once", list[Sequence[object]]()
        for is_external in (False, True):
            sent.append(("CLIENT", "ONCE", self.stream.pick(("one", "two")), len(sent) + 1, "INCR", key))
            self._expect(len(sent), *sent[-1])
            migrate(is_external)
            for first, reply in enumerate(self.send(sent), 1):
                if reply != first and not str(reply).startswith("INDETERMINATE"):
                    raise ViolationFound("reply", f"a retry has returned {reply}, and not {first}")
            self._expect(str(len(sent)), "GET", key)
        self.types[key] = "string"

    def add_keys(self) -> None:
        """Store keys of several types, of which some last for `EXPIRY_MS`, and watch a missing one."""
        for number in range(self.stream.between(4, 24)):
            key, kind = f"{NAME}:{number}", self.stream.pick(list(CREATIONS))
            command, *arguments = CREATIONS[kind]
            self.send([(command, key, *arguments)])
            if self.stream.chance(0.4):
                self._expect(1, "PEXPIRE", key, EXPIRY_MS)
            else:
                self.types[key] = kind
        self.send([("WATCH", f"{PREFIX}missing"), ("UNWATCH",)])

    def exceed_limits(self, limits: Abilities) -> None:
        """Send writes that are too large. The listings will show if one has left a key behind."""
        key, half = f"{PREFIX}refused", "x" * (limits.value_bytes // 2)
        halves = [(f"{key}{number}", half) for number in range(limits.transaction_bytes // len(half) + 1)]
        for words in (
            ("SET", key + "x" * limits.key_bytes, 1),
            ("SET", key, half * 2),
            ("RPUSH", key, *range(20), half * 2),
            ("MSET", *(word for pair in halves for word in pair)),
        ):
            if not str(reply := self.send([words])[0]).startswith("ERR"):
                raise ViolationFound("reply", f"a {words[0]} beyond the limits has returned {reply}")

    def read_much(self, limits: Abilities) -> None:
        """Send a pipeline whose replies exceed one answer of the backend. Each write in it must run once."""
        key, counter, size = f"{PREFIX}large", f"{PREFIX}counter", limits.value_bytes * 3 // 4
        count = ANSWER_BYTES // size + self.stream.between(2, 6)
        replies = self.send([("SETRANGE", key, size - 1, "x"), *[("GET", key), ("INCR", counter)] * count])
        if set(replies[1::2]) != {"x".rjust(size, "\0")} or replies[2::2] != [*range(1, count + 1)]:
            raise ViolationFound("reply", f"large replies have disturbed a pipeline: {replies[2::2]}")
        self.types |= {key: "string", counter: "string"}

    def check_listings(self) -> None:
        """List the keys in every way. Those that expire must have done so."""
        self._expect(len(self.types), "DBSIZE")
        for pattern in (f"{NAME}:*", f"{NAME}:*{self.stream.below(10)}"):
            matching = sorted(key for key in self.types if fnmatchcase(key, pattern))
            self._expect(matching, "KEYS", pattern)
            kind = self.stream.pick(list(CREATIONS))
            self._scan(matching, "MATCH", pattern)
            self._scan([key for key in matching if self.types[key] == kind], "MATCH", pattern, "TYPE", kind)
        if unknown := set(self.send([("RANDOMKEY",)] * 4)) - set(self.types):
            raise ViolationFound("reply", f"RANDOMKEY has returned {sorted(map(str, unknown))}")

    def _scan(self, expected: list[str], *options: str) -> None:
        cursor, found = "", set[str]()
        while cursor != "0":
            ((cursor, keys),) = self.send(
                [("SCAN", cursor or 0, *options, "COUNT", self.stream.between(1, 9))]
            )
            found.update(keys)
        if sorted(found) != expected:
            raise ViolationFound(
                "reply", f"SCAN with {options} has found {sorted(found)}, and not {expected}"
            )

    def _expect(self, expected: object, *words: object) -> None:
        (reply,) = self.send([words])
        if (sorted(reply) if isinstance(reply, list) else reply) != expected:
            raise ViolationFound("reply", f"{words} has returned {reply}, and not {expected}")
