"""The kinds of record that the soak test writes, one for each feature, and the setup that they need."""

import random
import time
from collections import deque
from typing import ClassVar, NamedTuple

from tests.soak.oracle import Command, Key, Oracle, Write

USER, PASSWORD = "app", "a password for the soak test"
SHARDED, CHANGING = "orders", "changing"
"""The keyspace whose shard count changes, and the one whose replication mode changes."""
DATABASES = (0, 1, 2)
CACHE_DATABASE = 2
SHORT_TTL_MS = 2000
ACCOUNTS = [Key(number % 2, f"{SHARDED}:account:{number}") for number in range(6)]
"""Balances that all clients change, so that their transactions conflict. The total is always 0."""
FORBIDDEN = Key(0, "forbidden")
"""A key that the clients' user may not access."""
SETUP = [
    ("KEYSPACE", "CREATE", SHARDED, "REPLICAS", 3, "SHARDS", 2),
    ("KEYSPACE", "CREATE", CHANGING, "REPLICAS", 3, "REPLICATION", "paxos"),
    ("CONFIG", "SET", f":db{CACHE_DATABASE}:maxmemory", "64kb"),
    ("CONFIG", "SET", f":db{CACHE_DATABASE}:maxmemory-policy", "allkeys-lru"),
    ("ACL", "SETUSER", USER, "on", f">{PASSWORD}", "~*:*", "+@all", "-@admin", "db=0,1,2"),
]
SCRIPT = "return {redis.call('APPEND', KEYS[1], ARGV[1]), redis.call('INCRBY', KEYS[2], ARGV[2])}"


class Request(NamedTuple):
    """A write, and the commands that perform it.

    The write's replies are the first replies of `commands`, or the elements of the reply to a script.
    """

    write: Write
    commands: list[Command]


def _plain(*commands: Command) -> Request:
    return Request(Write(commands), list(commands))


class Record:
    """A few keys that one client writes, with their oracle."""

    templates: ClassVar[list[Key]]
    """The keys, with `%s` in place of the record's name."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.keys = [key._replace(name=key.name % name) for key in self.templates]
        self.oracle = Oracle()
        self.writes = 0
        self.recent: deque[str] = deque(maxlen=8)
        """The latest operations, for the report of a violation."""

    def next_write(self, rng: random.Random, text: str) -> Request:
        """Return a random write. `text` is a value that no other write uses."""
        raise NotImplementedError

    def deletion(self) -> Request:
        """Return the write that deletes all keys."""
        return _plain(*[("DEL", key) for key in self.keys])


class Register(Record):
    """A string in the keyspace whose replication mode changes."""

    templates: ClassVar = [Key(0, f"{CHANGING}:%s")]

    def next_write(self, rng: random.Random, text: str) -> Request:
        return _plain((rng.choice(("SET", "APPEND")), self.keys[0], text))


class Transaction(Record):
    """Keys in several shards, keyspaces and databases, which change together with two shared accounts."""

    templates: ClassVar = [Key(0, f"{SHARDED}:%s"), Key(0, "count:%s"), Key(1, "fields:%s", "hash")]

    def next_write(self, rng: random.Random, text: str) -> Request:
        journal, count, fields = self.keys
        amount, (payer, payee) = rng.randint(1, 99), rng.sample(ACCOUNTS, 2)
        own = [("APPEND", journal, text), ("INCRBY", count, amount), ("HSET", fields, str(amount % 5), text)]
        shared = [("INCRBY", payer, -amount), ("INCRBY", payee, amount)]
        forbidden = [("SET", FORBIDDEN, text)] if rng.random() < 0.05 else []
        return Request(Write(own), own + shared + forbidden)


class Script(Record):
    """Two keys, often in different shards, that a Lua script changes."""

    templates: ClassVar = [Key(0, f"{SHARDED}:%s:journal"), Key(0, f"{SHARDED}:%s:count")]

    def next_write(self, rng: random.Random, text: str) -> Request:
        (journal, count), amount = self.keys, rng.randint(1, 99)
        write = Write([("APPEND", journal, text), ("INCRBY", count, amount)])
        return Request(write, [("EVAL", SCRIPT, 2, journal, count, text, amount)])


class Queue(Record):
    """A reliable queue: jobs are added, claimed with a blocking command, and finished."""

    templates: ClassVar = [
        Key(0, SHARDED + ":{%s}:waiting", "list"),
        Key(0, SHARDED + ":{%s}:active", "list"),
    ]

    def next_write(self, rng: random.Random, text: str) -> Request:
        waiting, active = self.keys
        add, claim = ("RPUSH", waiting, text), ("BLMOVE", waiting, active, "LEFT", "RIGHT", 0.02)
        return _plain(rng.choices([add, claim, ("LPOP", active)], [3, 2, 1])[0])


class Session(Record):
    """A key with a TTL, which is either short or longer than any run."""

    templates: ClassVar = [Key(0, f"{SHARDED}:%s", "expiring")]

    def next_write(self, rng: random.Random, text: str) -> Request:
        ttl_ms = rng.choice((rng.randint(200, SHORT_TTL_MS), 365 * 86_400_000))
        return _plain(("SET", self.keys[0], text, "PXAT", int(1000 * time.time()) + ttl_ms))


class CacheEntry(Record):
    """A large value in the database that has room for only some of them."""

    templates: ClassVar = [Key(CACHE_DATABASE, "page:%s", "evictable")]

    def next_write(self, rng: random.Random, text: str) -> Request:
        return _plain(("SET", self.keys[0], text + rng.randbytes(2000).hex()))


KINDS = (Register, Transaction, Script, Queue, Session, CacheEntry)
