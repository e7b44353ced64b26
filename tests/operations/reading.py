"""Reads data and definitions with ordinary commands, into values that `==` compares."""

import zlib
from functools import partial

from tests.operations.sites import Site, Unavailable, patiently

INDEX = b"(index)"
"""The entry for an area's search index among its keys. It holds the field, the analysis and the aliases."""
KEYSPACES = ("a", "b", "c")
UNTRACKED = "x:"
"""The prefix of the keys that the model does not follow."""
SETTINGS = {
    "slowlog-max-len": ("64", "256"),
    "comity-changes": ("yes", "no"),
    "comity-changes-retention": ("600", "7200"),
    "maxmemory-policy": ("allkeys-lru", "allkeys-random"),
    "maxmemory": ("0", "500000", "500000"),
}
USERS = LIBRARIES = ("one", "two")

_READS = {
    b"string": ("GET {}",),
    b"hash": ("HGETALL {}", "HPEXPIRETIME {} FIELDS 6 a b c 0 1 2"),
    b"list": ("LRANGE {} 0 -1",),
    b"set": ("SMEMBERS {}",),
    b"zset": ("ZRANGE {} 0 -1 WITHSCORES",),
    b"stream": ("XINFO STREAM {} FULL COUNT 0",),
    b"MBbloom--": ("BF.DEBUG {}", "BF.MEXISTS {} a b c 0 1 2"),
    b"ReJSON-RL": ("JSON.GET {}",),
}


def pairs(words) -> dict:
    return dict(zip(words[::2], words[1::2], strict=True))


def read_keys(send, keys) -> dict:
    """Return the type, expiry time and value of each key that exists. `send` executes a pipeline."""
    types = zip(keys, send([(b"TYPE", key) for key in keys]), strict=True)
    kinds = {key: kind for key, kind in types if kind != b"none"}
    reads = {
        key: [read.format(key.decode()).encode().split() for read in ("PEXPIRETIME {}", *_READS[kind])]
        for key, kind in kinds.items()
    }
    replies = iter(send([read for each in reads.values() for read in each]))
    return {key: _view(kind, *(next(replies) for _ in reads[key])) for key, kind in kinds.items()}


def _view(kind: bytes, expires_ms: int, value, *more) -> tuple:
    if isinstance(value, str) or value is None:
        raise Unavailable(f"a key has changed while it was read: {value}")
    if kind == b"hash":
        value = sorted(pairs(value).items())
    elif kind == b"set":
        value = sorted(value)
    elif kind == b"stream":
        value = _stream(pairs(value))
    elif kind == b"list" and len(value) > 100:
        value = len(value), zlib.crc32(b"\n".join(value))
    elif kind == b"string" and value.startswith(b"HYLL"):
        value = value[:8] + value[16:]  # Without the cached count.
    return kind, expires_ms, value, *more


def _stream(info: dict) -> list:
    """Leave out the times of deliveries, which the model cannot know."""
    groups = [
        (
            *(group[name] for name in (b"name", b"last-delivered-id", b"entries-read")),
            [(entry, consumer, deliveries) for entry, consumer, _, deliveries in group[b"pending"]],
            [pairs(each)[b"name"] for each in group[b"consumers"]],
        )
        for group in map(pairs, info[b"groups"])
    ]
    names = b"last-generated-id", b"max-deleted-entry-id", b"entries-added", b"entries"
    return [*map(info.get, names), groups]


def read_area(site: Site, database: int, prefix: str = "", node=None) -> dict:
    """Return the keys and the index of a keyspace, or of a database without its keyspaces."""
    send = partial(site.send, database, node=node)
    others = () if prefix else (UNTRACKED.encode(), *(f"{name}:".encode() for name in KEYSPACES))

    def read() -> dict:
        keys, indexes = send([("KEYS", f"{prefix}*"), ("FT._LIST",)])
        found = read_keys(send, [key for key in keys if not key.startswith(others)])
        if (name := f"{prefix}docs".encode()) in indexes:
            info, hits = send([("FT.INFO", name), ("FT.SEARCH", name, "*", "NOCONTENT", "LIMIT", 0, 99)])
            documents = {key for key in found if key.startswith(f"{prefix}doc-".encode())}
            facts = pairs(info)
            index = facts[b"attributes"][0][1], facts[b"analysis"], tuple(facts[b"aliases"])
            found[INDEX] = index if set(hits[1:]) == documents else ("wrong hits", hits)
        return found

    return patiently(f"{site.path.name} serves database {database} {prefix}", read)


def read_modes(site: Site) -> dict:
    """Return the replication mode of each keyspace."""
    rows = site.call("KEYSPACE", "LIST")
    return {name.decode(): mode.decode() for name, mode, _, state in rows if state != b"dropped"}


def read_definitions(site: Site) -> dict:
    """Return the operator's settings, users, libraries and keyspaces. A missing one is None."""
    settings, modes = pairs(site.call("CONFIG", "GET", *SETTINGS)), read_modes(site)
    users = {line.split()[1].decode(): line.decode() for line in site.call("ACL", "LIST")}
    listed = map(pairs, site.call("FUNCTION", "LIST", "WITHCODE"))
    libraries = {each[b"library_name"].decode(): each[b"library_code"].decode() for each in listed}
    return {
        **{f"setting {name}": settings[name.encode()].decode() for name in SETTINGS},
        **{f"user {name}": _key_pattern(users.get(name, "")) for name in USERS},
        **{f"library {name}": libraries.get(name) for name in LIBRARIES},
        **{f"keyspace {name}": modes.get(name) for name in KEYSPACES},
    }


def _key_pattern(rules: str) -> str | None:
    return next((rule for rule in rules.split() if rule.startswith("~")), None)
