"""Imports keys from a running Redis server that keeps accepting writes."""

from __future__ import annotations

import json
import random
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from comity.formats.keyspace_names import key_prefix
from comity.ops.importer.target import WORKERS, Target

BATCH_KEYS = 250
"""The number of keys in one pipeline."""
SAMPLE_KEYS = 1000
"""The maximum number of keys that are compared after the import."""
COMPARED_ELEMENTS = 100
EXPIRY_TOLERANCE_MS = 2000
"""Two expiry times that differ by less than this count as equal, since each is computed from a PTTL reply."""
NOTIFICATION_POLL_S = 0.2
IMPORTABLE_PROTOCOLS = (b"raft", b"chain", b"primary-backup")

SIZE_COMMANDS = {
    "list": "LLEN",
    "hash": "HLEN",
    "set": "SCARD",
    "zset": "ZCARD",
    "stream": "XLEN",
    "string": "STRLEN",
}
CONTENT_COMMANDS = {
    "string": ("GET", ()),
    "list": ("LRANGE", (0, COMPARED_ELEMENTS - 1)),
    "stream": ("XRANGE", ("-", "+", "COUNT", COMPARED_ELEMENTS)),
}
"""The command that reads a string, or the first elements of a list or stream, for comparison after the
import. Sorted sets use ZRANGE, and other types are compared only by size.
"""


class ChangeTracker:
    """Tracks the keys that change on the source, using keyspace notifications if the source allows that."""

    def __init__(self, source: Any) -> None:
        self.source = source
        self.is_tracking = False
        self._changed_keys: set[bytes] = set()
        self._lock = threading.Lock()
        self._original_notify_setting: str | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._listen, daemon=True)

    def __enter__(self) -> ChangeTracker:
        import redis

        with suppress(redis.RedisError):  # Without notifications, every pass scans all keys.
            before = str(self.source.config_get("notify-keyspace-events")["notify-keyspace-events"])
            self.source.config_set("notify-keyspace-events", f"{before}EA")
            self._original_notify_setting = before
            self._subscription = self.source.pubsub(ignore_subscribe_messages=True)
            self._subscription.psubscribe("__keyevent@*")
            self._subscription.get_message(timeout=5)
            self.is_tracking = True
            self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        import redis

        self._stop.set()
        if self._thread.is_alive():
            self._thread.join()
        if self._original_notify_setting is not None:
            with suppress(redis.RedisError):
                self.source.config_set("notify-keyspace-events", self._original_notify_setting)

    def _listen(self) -> None:
        import redis

        try:
            while not self._stop.is_set():
                message = self._subscription.get_message(timeout=NOTIFICATION_POLL_S)
                if message is not None:
                    with self._lock:
                        self._changed_keys.add(message["data"])
        except (redis.RedisError, OSError):
            self.is_tracking = False  # Later changes are no longer tracked.

    def drain(self) -> set[bytes] | None:
        """Return the keys that changed since the last call, or None if changes are not being tracked."""
        if not self.is_tracking:
            return None
        time.sleep(2 * NOTIFICATION_POLL_S)  # Wait for the notifications of writes that preceded this call.
        with self._lock:
            keys, self._changed_keys = self._changed_keys, set()
        return keys if self.is_tracking else None


@dataclass
class LiveImport:
    """Copies keys in passes. Each pass copies the keys that have changed since the previous one."""

    source: Any
    target: Target
    match: str
    copied: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    """For each copied key, the hash of its value and its expiry in Unix milliseconds."""
    patterns: list[str] = field(default_factory=list)
    """The SCAN patterns that cover all keys of a comity source, which scans each keyspace separately."""

    def prepare(self) -> None:
        """Copy the function libraries. If all keys of a comity source are imported, also create its keyspaces
        on the target.

        Keyspaces whose replication mode is not in `IMPORTABLE_PROTOCOLS` are reported as rejected.
        """
        import redis

        target = self.target.clients[0]
        with suppress(redis.ResponseError):  # Old Redis versions have no functions.
            target.execute_command(
                "FUNCTION", "RESTORE", self.source.execute_command("FUNCTION", "DUMP"), "REPLACE"
            )
        if self.match != "*" or "comity_version" not in self.source.info("server"):
            return
        self.patterns = ["*"]
        if _database_of(self.source) or _database_of(target):
            return  # Named keyspaces exist only in database 0.
        for name, protocol, level, _ in self.source.execute_command("KEYSPACE", "LIST"):
            if not key_prefix(name.decode()):
                continue
            if protocol not in IMPORTABLE_PROTOCOLS:
                self.target.rejected[name + b":*"] = (
                    f"{protocol.decode()} keyspaces are not created by import; use examples/copy_data.py"
                )
                continue
            self.patterns.append(f"{name.decode()}:*")
            with suppress(redis.ResponseError):  # The keyspace exists, or the target is Redis.
                args = ("REPLICATION", protocol, "CONSISTENCY", level)
                target.execute_command("KEYSPACE", "CREATE", name, *args)

    def copy_keys(self, keys: Iterable[bytes], advance: Callable[[int], None]) -> int:
        """Copy the given keys, and return how many were new, changed or deleted.

        `advance` is called with the size of each batch.
        """
        changed = 0
        with ThreadPoolExecutor(WORKERS) as pool:
            under_way: list[Future[int]] = []
            for some in _batches(keys):
                if len(under_way) >= 2 * WORKERS:
                    changed += under_way.pop(0).result()
                under_way.append(pool.submit(self._copy_batch, some))
                advance(len(some))
            return changed + sum(each.result() for each in under_way)

    def copy_all(self, advance: Callable[[int], None]) -> int:
        """Copy every matching key, and delete copied keys that the source no longer has. Return the number of
        changes.
        """
        seen: dict[bytes, None] = {}

        def fresh() -> Iterator[bytes]:
            for pattern in self.patterns or [self.match]:
                for key in self.source.scan_iter(pattern, count=4 * BATCH_KEYS):
                    if key not in seen:
                        seen[key] = None
                        yield key

        changed = self.copy_keys(fresh(), advance)
        return changed + self.copy_keys([key for key in self.copied if key not in seen], lambda _: None)

    def _copy_batch(self, keys: list[bytes]) -> int:
        """Copy or delete the keys of a batch that have changed, and return their number."""
        with self.source.pipeline(transaction=False) as pipe:
            for key in keys:
                pipe.execute_command("DUMP", key, NEVER_DECODE=True)
                pipe.pttl(key)
            found = pipe.execute()
        now_ms = int(time.time() * 1000)
        items, hashes, gone = [], {}, []
        for key, dump, left_ms in zip(keys, found[::2], found[1::2], strict=True):
            if dump is None:
                if self.copied.pop(key, None) is not None:
                    gone.append(key)
                continue
            expires_ms = now_ms + left_ms if left_ms > 0 else 0
            before = self.copied.get(key, (0, -1))
            if before[0] != hash(dump) or abs(before[1] - expires_ms) >= EXPIRY_TOLERANCE_MS:
                items.append((key, expires_ms, dump))
                hashes[key] = hash(dump), expires_ms
        if gone:
            self.target.clients[0].delete(*gone)
        self.copied |= {key: hashes[key] for key in self.target.restore(items)}
        return len(items) + len(gone)

    def differences(self) -> list[bytes]:
        """Return the keys of a random sample that differ between source and target."""
        keys = random.sample(sorted(self.copied), min(SAMPLE_KEYS, len(self.copied)))
        here, there = _summaries(self.source, keys), _summaries(self.target.clients[0], keys)
        return [key for key, one, other in zip(keys, here, there, strict=True) if one != other]


def _database_of(client: Any) -> int:
    return int(client.connection_pool.connection_kwargs.get("db", 0))


def databases_with_keys(source: Any) -> set[int]:
    """Return the numbers of a server's databases that are not empty."""
    if "comity_version" not in source.info("server"):
        return {int(name[2:]) for name in source.info("keyspace") if re.fullmatch(r"db\d+", name)}
    # A comity node's INFO leaves out the databases of which it has no replica.
    numbers = list(json.loads(source.execute_command("COMITY.STATUS")).get("databases", {}).values())
    with source.pipeline(transaction=False) as pipe:
        for number in numbers:
            pipe.select(number).dbsize()
        sizes = pipe.select(_database_of(source)).execute()[1::2]
    return {number for number, size in zip(numbers, sizes, strict=True) if size}


def _batches(keys: Iterable[bytes]) -> Iterator[list[bytes]]:
    left = iter(keys)
    while some := list(islice(left, BATCH_KEYS)):
        yield some


def _summaries(client: Any, keys: list[bytes]) -> list[object]:
    """Return each key's type, size and, for ordered types, first elements."""
    with client.pipeline(transaction=False) as pipe:
        for key in keys:
            pipe.type(key)
        kinds = [kind.decode() for kind in pipe.execute()]
        for key, kind in zip(keys, kinds, strict=True):
            name, rest = CONTENT_COMMANDS.get(kind, ("", ()))
            pipe.execute_command(SIZE_COMMANDS.get(kind, "EXISTS"), key)
            if kind == "zset":  # Scores are compared as numbers: in RESP2, servers format them differently.
                pipe.zrange(key, 0, COMPARED_ELEMENTS - 1, withscores=True)
            else:
                pipe.execute_command(name or "EXISTS", key, *rest)
        found = pipe.execute(raise_on_error=False)
    return list(zip(kinds, found[::2], found[1::2], strict=True))
