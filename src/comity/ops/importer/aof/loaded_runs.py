"""Keeps the runs of a snapshot as they were loaded, so that a first copy need not read each key back."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from msgspec import msgpack

from comity.ops.transfer.ledger import Copied, CopyLedger
from comity.ops.transfer.spool import Spool
from comity.store.rdb.runs import RUN_KEYS, SmallValue

FILTER_BYTES = 8 << 20

_decode_run = msgpack.Decoder(list[SmallValue]).decode


class Portion(NamedTuple):
    """Some keys of a database. It is valid until the next write to the database."""

    run: list[SmallValue]
    """Keys with their current values."""
    keys: list[bytes]
    """Keys that must be looked up. They may no longer exist."""


class LoadedRuns:
    """The runs of one database, and the names of the keys that were written in any other way, on disk."""

    def __init__(self, written: bytearray) -> None:
        """`written` is a filter of those names, with a byte for each hash. Databases may share it."""
        self._written, self._runs, self._names = written, Spool(), CopyLedger()
        self.run_keys = self.other_writes = 0
        self.is_taken = self.is_closed = False

    def add_run(self, run: Sequence[SmallValue]) -> None:
        """Keep a run of the snapshot. Raises `SpoolError`."""
        self._runs.put(msgpack.encode(run))
        self.run_keys += len(run)

    def note_written(self, keys: Iterable[bytes]) -> None:
        """Note keys that may be about to change."""
        for key in () if self.is_closed else keys:
            self._written[hash(key) % len(self._written)] = 1
            if not self.is_taken:
                self._names.record(0, key, Copied(b"", 0, 0))
                self.other_writes += 1

    def take(self) -> Iterator[Portion]:
        """Return at least the keys that the database has now, some twice. It may change between portions."""
        self.is_taken = True
        return self._portions()

    def _portions(self) -> Iterator[Portion]:
        written, size = self._written, len(self._written)
        for run in map(_decode_run, iter(self._runs.take, b"")):
            doubtful = {each[0] for each in run if written[hash(each[0]) % size]}
            yield Portion([each for each in run if each[0] not in doubtful], sorted(doubtful))
        names = (key for _, key in self._names.missed_by(1))
        while not self.is_closed and (keys := list(islice(names, RUN_KEYS))):
            yield Portion([], keys)

    def close(self) -> None:
        """Delete the files."""
        self.is_closed = True
        self._runs.close()
        self._names.close()
