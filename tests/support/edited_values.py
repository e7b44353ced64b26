"""Generates edits of large values in a local copy, and sends them to a server as a follower does."""

import random
import time

import redis
from tests.support.import_sources import FAR_MS, contents
from tests.support.replies import parse_reply
from tests.support.state_machines import SMALL, Log, Replica

from comity.ops.follow.edits import EditTracker
from comity.ops.follow.source import Stored
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.types.data_type import replacing
from comity.store.types.registry import type_of

KEY = b"k"
SIZE = 300
PADDING = "." * 200


class Machine:
    """A state machine with deep trees and a small cache, and the interface of a raw client."""

    def __init__(self):
        limits = StoreLimits(cache_bytes=100 * SMALL.cache_bytes, replicated=ReplicatedLimits(node_entries=8))
        self.replica = Replica(Log(now_ms=int(time.time() * 1000)), limits=limits)

    def execute_command(self, *words):
        command = [word if isinstance(word, bytes) else str(word).encode() for word in words]
        return parse_reply(self.replica.run(command)[0], replyError=redis.ResponseError)

    def stored(self, key=KEY):
        context = self.replica.machine.context
        return (cell := context.cell(key)) and Stored(context, cell)


class Following:
    """A local copy, a destination, and the counts of what was sent between them."""

    def __init__(self, destination=None):
        self.local, self.destination, self.tracker = Machine(), destination or Machine(), EditTracker()
        self.run = self.local.execute_command
        self.copies = self.commands = 0

    def send(self, key=KEY):
        stored = self.local.stored(key)
        if edits := self.tracker.take(0, key, stored):
            self.commands += len(edits.commands)
            if edits.have_arrived([self.destination.execute_command(*each) for each in edits.commands]):
                return
            self.commands = float("inf")
        self.copies += 1
        self.tracker.track(0, key, stored)
        value, _, expires_ms = stored.cell if stored else (None, 0, 0)
        for command in replacing(key, expires_ms, type_of(value).rebuild(key, value) if stored else ()):
            assert not isinstance(self.destination.execute_command(*command), redis.ResponseError)

    def check(self, field_ttls=True):
        expected = contents(self.local, field_ttls=field_ttls)
        assert contents(self.destination, field_ttls=field_ttls) == expected


def element(number):
    return f"{number}{PADDING}"


def fill(run, kind, size=SIZE):
    elements = [element(number) for number in range(size)]
    if kind == "stream":
        for number, each in enumerate(elements, 1):
            run("XADD", KEY, f"{number}-0", "f", each)
        run("XGROUP", "CREATE", KEY, "g0", 0)
    elif kind == "string":
        run("SET", KEY, "x" * 300_000)
    else:
        name = {"list": "RPUSH", "set": "SADD", "zset": "ZADD", "hash": "HSET"}[kind]
        pairs = [word for number, each in enumerate(elements) for word in (number, each)]
        run(name, KEY, *(pairs if kind in ("zset", "hash") else elements))


def _list_edits(rng, some):
    return [
        (rng.choice(["LPUSH", "RPUSH"]), KEY, *some),
        (rng.choice(["LPOP", "RPOP"]), KEY, len(some)),
        ("LSET", KEY, rng.randrange(-SIZE // 2, SIZE // 2), some[0]),
        ("LINSERT", KEY, rng.choice(["BEFORE", "AFTER"]), element(rng.randrange(140, 150)), some[0]),
        ("LINSERT", KEY, "AFTER", element(rng.randrange(140, 150)), element(rng.randrange(140, 150))),
        ("LREM", KEY, rng.randrange(-1, 2), rng.choice([some[0], element(rng.randrange(140, 150))])),
        ("LTRIM", KEY, rng.randrange(3), -rng.randrange(1, 4)),
        ("LMOVE", KEY, KEY, rng.choice(["LEFT", "RIGHT"]), rng.choice(["LEFT", "RIGHT"])),
    ]


def _set_edits(rng, some):
    return [("SADD", KEY, *some), ("SADD", KEY, some[0]), ("SREM", KEY, *some), ("SPOP", KEY)]


def _sorted_set_edits(rng, some):
    start = rng.randrange(SIZE)
    return [
        ("ZADD", KEY, *(word for each in some for word in (rng.choice([rng.random(), "-inf"]), each))),
        ("ZINCRBY", KEY, 0.1, some[0]),
        ("ZREM", KEY, some[0]),
        ("ZPOPMIN", KEY),
        ("ZREMRANGEBYRANK", KEY, start, start + len(some) // 2),
    ]


def _hash_edits(rng, some):
    fields = [rng.randrange(2 * SIZE) for _ in some]
    return [
        ("HSET", KEY, *(word for pair in zip(fields, some, strict=True) for word in pair)),
        ("HDEL", KEY, *fields),
        ("HINCRBY", KEY, "count", 1),
    ]


def _field_ttl_edits(rng, some):
    fields = "FIELDS", len(some), *(rng.randrange(40) for _ in some)
    return [
        ("HPEXPIREAT", KEY, FAR_MS + rng.randrange(3), *fields),
        ("HPERSIST", KEY, *fields),
        ("HSET", KEY, fields[-1], some[0]),
        ("HDEL", KEY, fields[-1]),
        ("HSETEX", KEY, "KEEPTTL", "FIELDS", 1, fields[-1], some[0]),
    ]


def _stream_edits(rng, some):
    group, consumer = f"g{rng.randrange(2)}", f"c{rng.randrange(3)}"
    ids = [rng.choice([f"{rng.randrange(1, 60)}-0", f"{SIZE}-{rng.randrange(1, 40)}"]) for _ in some]
    read = "XREADGROUP", "GROUP", group, consumer, "COUNT", len(some), "STREAMS", KEY
    return [
        *[("XADD", KEY, f"{SIZE}-*", "f", some[0])] * 3,
        ("XADD", KEY, "MAXLEN", SIZE, f"{SIZE}-*", "f", some[0]),
        ("XDEL", KEY, ids[0]),
        *[(*read, ">")] * 3,
        (*read, "0"),
        ("XACK", KEY, group, *ids),
        ("XCLAIM", KEY, group, consumer, 0, *ids, "FORCE"),
        ("XAUTOCLAIM", KEY, group, consumer, 0, 0, "COUNT", 3),
        ("XGROUP", "CREATE", KEY, group, rng.choice(["0", "$"])),
        ("XGROUP", "SETID", KEY, group, ids[0]),
        rng.choice([("XGROUP", "DESTROY", KEY, group), ("XGROUP", "DELCONSUMER", KEY, group, consumer)]),
        ("XGROUP", "CREATECONSUMER", KEY, group, consumer),
    ]


def _string_edits(rng, some):
    return [
        ("APPEND", KEY, some[0]),
        ("SETRANGE", KEY, rng.randrange(400_000), rng.choice([some[0], bytes(40_000)])),
        ("SETBIT", KEY, rng.randrange(4_000_000), rng.randrange(2)),
    ]


EDITS = {
    "list": _list_edits,
    "set": _set_edits,
    "zset": _sorted_set_edits,
    "hash": _hash_edits,
    "hash with field TTLs": _field_ttl_edits,
    "stream": _stream_edits,
    "string": _string_edits,
}


def follow_generated_edits(following, kind, seed, rounds=15, field_ttls=True):
    """Edit a value, and check after each round that edits alone have made the destination equal."""
    rng = random.Random(seed)
    for run in (following.run, following.destination.execute_command):
        fill(run, kind.split()[0])
    following.tracker.track(0, KEY, following.local.stored())
    for _ in range(rounds):
        for _ in range(rng.choice([1, 5, 25])):
            some = [element(rng.randrange(2 * SIZE)) for _ in range(rng.choice([1, 2, 3, 12]))]
            expiry = rng.choice([("PEXPIREAT", KEY, FAR_MS + rng.randrange(9)), ("PERSIST", KEY)])
            following.run(*rng.choice([*EDITS[kind](rng, some), expiry]))
            following.local.replica.log.now_ms += 1
            if rng.random() < 0.05:
                following.local.replica.flush()
        following.send()
        following.check(field_ttls)
