"""Imports keys from a Redis RDB file."""

from __future__ import annotations

import mmap
import random
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import cast

from comity.formats.errors import FormatError
from comity.ops.importer.target import WORKERS, Item, Target
from comity.store.glob import matcher
from comity.store.rdb.files import Entry, entries
from comity.store.rdb.reading import decode_value

BATCH_KEYS = 250
BATCH_BYTES = 1 << 20
SAMPLE_KEYS = 1000
MAX_SAMPLED_VALUE_BYTES = 64 << 10
"""Values larger than this are left out of the sample that is verified after the import."""
FOOTER_BYTES = 10


@dataclass
class RdbImport:
    """The import of one RDB file."""

    path: Path
    target: Target
    match: str
    database: int
    imported_keys: int = 0
    """The number of keys imported so far."""
    other_databases: set[int] = field(default_factory=set)
    """The numbers of the databases whose keys were skipped."""
    sample: list[tuple[bytes, bytes]] = field(default_factory=list)
    _sample_candidates: int = 0
    """The number of keys that were candidates for the sample."""

    def copy(self, advance: Callable[[int], None]) -> None:
        """Copy the matching, unexpired keys and all function libraries. Raise `FormatError` for an invalid
        file.

        `advance` is called with the number of bytes read since its last call.
        """
        matches = matcher(self.match.encode())
        now_ms = int(time.time() * 1000)
        if not self.path.stat().st_size:
            raise FormatError("the file is empty")
        with (
            self.path.open("rb") as opened,
            mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as data,
            ThreadPoolExecutor(WORKERS) as pool,
        ):
            under_way: list[Future[list[bytes]]] = []
            items: list[Item] = []
            size = place = 0
            for entry in entries(cast("bytes", data)):
                if entry.is_library:
                    self._load_library(entry)
                elif entry.database != self.database:
                    self.other_databases.add(entry.database)
                elif matches(entry.key) and not 0 < entry.expires_ms <= now_ms:
                    items.append((entry.key, entry.expires_ms, entry.dump))
                    size += len(entry.dump)
                    self._add_to_sample(entry)
                if len(items) >= BATCH_KEYS or size >= BATCH_BYTES:
                    if len(under_way) >= 2 * WORKERS:
                        self.imported_keys += len(under_way.pop(0).result())
                    under_way.append(pool.submit(self.target.restore, items))
                    advance(entry.place - place)
                    items, size, place = [], 0, entry.place
            under_way.append(pool.submit(self.target.restore, items))
            self.imported_keys += sum(len(each.result()) for each in under_way)

    def _load_library(self, entry: Entry) -> None:
        import redis

        try:
            self.target.clients[0].execute_command("FUNCTION", "LOAD", "REPLACE", entry.dump)
        except redis.ResponseError as error:
            self.target.rejected[entry.dump.partition(b"\n")[0]] = str(error)

    def _add_to_sample(self, entry: Entry) -> None:
        """Offer a key to the reservoir sample that is verified after the import."""
        if len(entry.dump) > MAX_SAMPLED_VALUE_BYTES:
            return
        self._sample_candidates += 1
        if len(self.sample) < SAMPLE_KEYS:
            self.sample.append((entry.key, entry.dump))
        elif (chosen := random.randrange(self._sample_candidates)) < SAMPLE_KEYS:
            self.sample[chosen] = entry.key, entry.dump

    def differences(self) -> list[bytes]:
        """Return the sampled keys whose values in the target differ from those in the file."""
        client = self.target.clients[0]
        return [
            key
            for key, dump in self.sample
            if key not in self.target.rejected
            and _canonical_value(client.dump(key)) != _canonical_value(dump)
        ]


def _canonical_value(dump: bytes | None) -> object:
    """Decode a DUMP payload into a form that does not depend on its encoding. Streams are compared only by
    type.
    """
    if dump is None:
        return None
    if dump[0] in (15, 19, 21):
        return "stream"
    kind, found = decode_value(dump[:-FOOTER_BYTES])
    if kind == "zset":
        return kind, sorted(zip(found[::2], map(float, found[1::2]), strict=True))
    if kind == "hash":
        return kind, sorted(zip(found[::2], found[1::2], strict=True))
    return kind, sorted(found) if kind == "set" else found
