"""Copy everything that a cluster holds into a file, and from a file into another cluster.

    python examples/copy_data.py save 127.0.0.1:7001 > copy.jsonl
    python examples/copy_data.py load 127.0.0.1:8001 < copy.jsonl

The file has one line per keyspace, then one per key with its value and expiry time. Keys are read one by one
while clients keep writing, so the copy is not a snapshot: pause the writers if keys must be consistent.
"""

import codecs
import io
import json
import sys
from collections.abc import Iterable, Iterator
from itertools import groupby, islice
from typing import Any

import redis

AT_ONCE = 500
KEY_BY_KEY = ("paxos", "quorum", "gossip")
"""Leaderless modes. A node lists only its own keys, so the scan must cover all nodes."""

READING = {
    "none": ("GET",),
    "string": ("GET",),
    "hash": ("HGETALL",),
    "set": ("SMEMBERS",),
    "zset": ("ZRANGE", 0, -1, "WITHSCORES"),
}
"""Other types are read with DUMP."""
WRITING = {"hash": "HSET", "set": "SADD", "zset": "ZADD"}
"""These types are written element by element, because `gossip` keyspaces merge them by element."""
RAW = {"NEVER_DECODE": True}


def connect(address: str, database: int = 0) -> Any:
    host, _, port = address.rpartition(":")
    client = redis.Redis(host=host, port=int(port), db=database, protocol=2)
    for name in ("HGETALL", "SMEMBERS", "ZRANGE"):
        client.response_callbacks.pop(name, None)  # Return the raw lists.
    return client


def text(data: bytes) -> str:
    """Decode arbitrary bytes for JSON. Latin-1 maps every byte to one character."""
    return data.decode("latin-1")


def save(address: str) -> Iterator[dict[str, Any]]:
    """Yield one record per keyspace, then one per key."""
    node = connect(address)
    status = json.loads(node.execute_command("COMITY.STATUS"))
    addresses, databases = status["addresses"].values(), status.get("databases", {})
    everyone = [connect(found["redis"]) for found in addresses]
    listed = {row[0].decode(): row[1].decode() for row in node.execute_command("KEYSPACE", "LIST")}
    keyspaces = {name: replication for name, replication in listed.items() if name not in databases}
    for name in listed:
        if name != "default" and databases.get(name) != 0:
            found = json.loads(node.execute_command("KEYSPACE", "INFO", name))
            wanted = ("replication", "level", "replicas", "options")
            saved_as = f":db{databases[name]}" if name in databases else name
            yield {"keyspace": saved_as, **{field: found[field] for field in wanted}}
    # The pattern * covers all keyspaces. Skip the keys of named keyspaces, which are scanned below.
    mine = (key for key in node.scan_iter("*", count=AT_ONCE) if name_of(key) not in keyspaces)
    yield from records(node, mine)
    for name, replication in keyspaces.items():
        if name == "default":
            continue
        pattern = f"{name}:*"
        sources = everyone if replication in KEY_BY_KEY else [node]
        if len(sources) == 1:
            yield from records(node, node.scan_iter(pattern, count=AT_ONCE))
        else:
            yield from records(
                node, {key for each in sources for key in each.scan_iter(pattern, count=AT_ONCE)}
            )
    for name, database in databases.items():
        if database:
            places = [found["redis"] for found in addresses] if listed[name] in KEY_BY_KEY else [address]
            keys = {key for place in places for key in connect(place, database).scan_iter(count=AT_ONCE)}
            for record in records(connect(address, database), keys):
                yield {**record, "database": database}


def name_of(key: bytes) -> str | None:
    """Return the part of a key before its first colon, which may name a keyspace, or None."""
    name, colon, _ = key.partition(b":")
    return text(name) if colon else None


def records(node: Any, keys: Iterable[bytes]) -> Iterator[dict[str, Any]]:
    """Yield a record with the type, value and expiry time of each key, using pipelined reads."""
    remaining = iter(keys)
    while some := list(islice(remaining, AT_ONCE)):
        with node.pipeline(transaction=False) as pipe:
            for key in some:
                pipe.type(key).pexpiretime(key)
            replies = pipe.execute()
            kinds = [kind.decode() for kind in replies[::2]]
            for key, kind in zip(some, kinds, strict=True):
                name, *rest = READING.get(kind, ("DUMP",))
                pipe.execute_command(name, key, *rest, **RAW)
            values = pipe.execute()
        for key, kind, expires_ms, value in zip(some, kinds, replies[1::2], values, strict=True):
            if value is not None and value != []:  # The key may have been deleted since the scan.
                parts = [text(part) for part in value] if isinstance(value, list) else text(value)
                record = {"key": text(key), "type": kind, "value": parts, "expires_ms": expires_ms}
                if kind == "hash" and (times := field_expiry(node, key, value[::2])):
                    record["fields_expire_ms"] = times
                yield record


def field_expiry(node: Any, key: bytes, fields: list[bytes]) -> dict[str, int]:
    """Return the expiry time of each of a hash's fields that has one."""
    found = {}
    for start in range(0, len(fields), AT_ONCE):
        some = fields[start : start + AT_ONCE]
        try:
            times = node.execute_command("HPEXPIRETIME", key, "FIELDS", len(some), *some)
        except redis.ResponseError as error:
            if "unknown command" in str(error) or "gossip" in str(error):  # There are no field TTLs.
                return {}
            raise
        # A field that has vanished since it was read (-2) gets a time in the past.
        found |= {text(field): max(at, 1) for field, at in zip(some, times, strict=True) if at != -1}
    return found


def load(address: str, lines: Iterable[str]) -> int:
    """Load saved records into a cluster, and return the number of keys. Existing keyspaces keep their
    settings.
    """
    node = connect(address)
    present = {row[0].decode() for row in node.execute_command("KEYSPACE", "LIST")}
    entries = (json.loads(line) for line in lines if line.strip())
    count = 0
    for database, in_database in groupby(entries, lambda entry: entry.get("database", 0)):
        with connect(address, database) as client, client.pipeline(transaction=False) as pipe:
            for entry in in_database:
                if "key" in entry:
                    write(pipe, entry)
                    count += 1
                elif entry["keyspace"] not in present:
                    create(node, entry)
                if len(pipe) >= AT_ONCE:
                    pipe.execute()
            pipe.execute()
    return count


def write(pipe: Any, entry: dict[str, Any]) -> None:
    """Queue the commands that replace one key with its saved value."""
    key, kind, value, expires_ms = (entry[field] for field in ("key", "type", "value", "expires_ms"))
    key = key.encode("latin-1")
    parts = [part.encode("latin-1") for part in ([value] if isinstance(value, str) else value)]
    if kind not in READING:
        pipe.restore(key, 0, parts[0], replace=True)
    elif kind == "string":
        pipe.set(key, parts[0], pxat=expires_ms if expires_ms > 0 else None)
        return
    else:
        pairs = [word for pair in zip(parts[1::2], parts[::2], strict=False) for word in pair]
        pipe.delete(key)
        pipe.execute_command(WRITING[kind], key, *(pairs if kind == "zset" else parts))
    for field, at_ms in entry.get("fields_expire_ms", {}).items():
        pipe.execute_command("HPEXPIREAT", key, at_ms, "FIELDS", 1, field.encode("latin-1"))
    if expires_ms > 0:
        pipe.pexpireat(key, expires_ms)


def create(node: Any, entry: dict[str, Any]) -> None:
    words = [
        "REPLICATION",
        entry["replication"],
        "CONSISTENCY",
        entry["level"],
        "REPLICAS",
        entry["replicas"],
    ]
    for option, value in entry["options"].items():
        words += ["OPTION", option, value]
    node.execute_command("KEYSPACE", "CREATE", entry["keyspace"], *words)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["save", address]:
            for entry in save(address):
                print(json.dumps(entry))
        case ["load", address]:
            # PowerShell saves redirected output with a byte order mark, and often as UTF-16.
            stream = io.BufferedReader(io.FileIO(sys.stdin.fileno(), closefd=False))
            is_wide = stream.peek(2).startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
            lines = io.TextIOWrapper(stream, "utf-16" if is_wide else "utf-8-sig")
            print(f"{load(address, lines)} keys")
        case _:
            sys.exit(__doc__)
