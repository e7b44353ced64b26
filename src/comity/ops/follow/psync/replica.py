"""The local copy of one master's data: loads its snapshot, and then applies its stream."""

import time
from collections.abc import Collection, Iterator
from itertools import islice, takewhile

import hiredis
from redis.crc import key_slot

from comity.ops.follow.psync.link import History
from comity.ops.importer.aof.doubts import CLOCK_TOLERANCE_MS
from comity.ops.importer.aof.replay import COMMANDS_WITHOUT_EFFECT, Replay
from comity.ops.importer.aof.scratch import ScratchStore
from comity.store.engines.layout import EXPIRES_MS, HASH_BYTES, VALUE
from comity.store.rdb.file_reader import FileReader
from comity.store.rdb.files import SMALL_VALUE_BYTES, Entry, RdbFile, ReportLoss

KEYS_PER_PASS = 10_000
NO_WRITES = COMMANDS_WITHOUT_EFFECT | {b"SELECT", b"SCRIPT", b"PFCOUNT", b"CLUSTER", b"TRIMSLOTS"}
"""What a server sends to its replicas although it has accepted no write from a client."""


class _Snapshot(RdbFile):
    """An RDB file that is read in slices: `entries` stops at `deadline`, and resumes at its next call."""

    def __init__(self, reader: FileReader, report_loss: ReportLoss) -> None:
        super().__init__(reader, report_loss)
        self._remaining = super().entries(in_runs=True)
        self.deadline = 0.0
        self.is_read = False

    def entries(self, small_bytes: float = SMALL_VALUE_BYTES, *, in_runs: bool = True) -> Iterator[Entry]:
        for entry in self._remaining:
            yield entry
            if time.monotonic() >= self.deadline:
                return
        self.is_read = True


class Replica:
    """Applies one history to an empty store. The store tracks its changes once the snapshot is loaded."""

    def __init__(self, history: History, store: ScratchStore, report_loss: ReportLoss) -> None:
        self.history, self.store = history, store
        self._snapshot = _Snapshot(FileReader(iter(history.snapshot.take, b"")), report_loss)
        self._replay = Replay(store, now_ms(), report_loss, can_reread=True)
        self._parser = hiredis.Reader()
        self._transaction: list[list[bytes]] | None = None
        """The commands since MULTI. They wait for EXEC, so that the copy never has half of a transaction."""
        self._selected_database = 0
        self._dropped_slots: set[int] = set()
        self._parsed_offset = self.offset = history.start_offset
        """`offset` is the place in the stream up to which the store is current."""
        self.end_offset: int | None = None
        """The offset after which no client should write."""
        self.has_late_writes = False

    @property
    def is_loaded(self) -> bool:
        """Whether the store has all of the snapshot."""
        return self._snapshot.is_read

    @property
    def loaded_bytes(self) -> int:
        """How much of the snapshot has been loaded."""
        return self._snapshot.reader.position

    def advance(self, deadline: float) -> bool:
        """Work until `deadline` on the monotonic clock. Return False if nothing is left to do before then."""
        if not self.is_loaded:
            self._load(deadline)
            return True
        has_more = self._apply_stream(deadline)
        self._delete_dropped_slots()
        return has_more

    def has_lost_keys_of(self, earlier: Replica) -> bool:
        """Return whether this is another history, with less than half the keys of an earlier copy."""
        if self.history.replication_id == earlier.history.replication_id:
            return False
        return self.key_count() * 2 < earlier.key_count()

    def key_count(self) -> int:
        """Return the number of unexpired keys. This reads them all."""
        at_ms = now_ms()
        cells = (cell for each in self.store.databases.values() for _, cell in each.cells())
        return sum(not 0 < (cell[EXPIRES_MS] or 0) <= at_ms for cell in cells)

    def close(self) -> None:
        """Delete the data."""
        self.history.close()
        for number in list(self.store.databases):
            self.store.flush_database(number)

    def _load(self, deadline: float) -> None:
        self._snapshot.deadline = deadline
        self.store.load(self._snapshot)
        if self.is_loaded:
            self.history.snapshot.close()
            self.store.track_changes()
            self._replay.redis_version = self._snapshot.redis_version
            self._execute([b"SELECT", b"%d" % self._snapshot.stream_database])

    def _apply_stream(self, deadline: float) -> bool:
        while True:
            if (args := self._parser.gets()) is not False:
                self._receive(args)
            elif chunk := self.history.stream.take():
                self._parser.feed(chunk)
            else:
                return False
            if time.monotonic() >= deadline:
                return True

    def _receive(self, args: list[bytes]) -> None:
        # The parser does not tell its position, but a server encodes a command in only one way.
        self._parsed_offset += len(b"*%d\r\n" % len(args)) + sum(
            len(b"$%d\r\n\r\n" % size) + size for size in map(len, args)
        )
        name = args[0] = args[0].upper()
        if name == b"MULTI":
            self._transaction = []
        elif self._transaction is None:
            self._execute(args)
        elif name == b"EXEC":
            for queued in self._transaction:
                self._execute(queued)
            self._transaction = None
        else:
            self._transaction.append(args)
        if self._transaction is None:
            self.offset = self._parsed_offset

    def _execute(self, args: list[bytes]) -> None:
        name = args[0]
        if self.end_offset is not None and self._parsed_offset > self.end_offset:
            self.has_late_writes |= name not in NO_WRITES and not self._is_expiry(args)
        if name in (b"CLUSTER", b"TRIMSLOTS"):
            self._dropped_slots.update(_slots_dropped_by(args))
            return
        if name == b"SELECT":
            self._selected_database = int(args[1])
        elif self._dropped_slots and name not in NO_WRITES:
            self._delete_dropped_slots()
        self._replay.execute(args, now_ms())

    def _is_expiry(self, args: list[bytes]) -> bool:
        """Return whether a command is how the server deletes a key or hash field that has expired."""
        if args[0] not in (b"DEL", b"UNLINK", b"HDEL") or (args[0] != b"HDEL" and len(args) > 2):
            return False
        database = self.store.database(self._selected_database)
        if (cell := database.cell(args[1])) is None or (args[0] == b"HDEL" and args[1] in database.doubts):
            return True
        first_field_ms = getattr(cell[VALUE], "metadata", 0) if args[0] == b"HDEL" else 0
        return any(
            0 < (at_ms or 0) <= now_ms() + CLOCK_TOLERANCE_MS for at_ms in (cell[EXPIRES_MS], first_field_ms)
        )

    def _delete_dropped_slots(self) -> None:
        """Delete the keys of the slots that have moved away. This reads every key, so slots are collected."""
        if not self._dropped_slots:
            return
        for database in self.store.databases.values():
            start = 0
            while True:
                places = (place for place, _ in database.machine.context.walk(start))
                found = list(islice(places, KEYS_PER_PASS))
                for place in found:
                    if key_slot(place[HASH_BYTES:]) in self._dropped_slots:
                        database.execute([b"DEL", place[HASH_BYTES:]])
                if len(found) < KEYS_PER_PASS:
                    break
                start = int.from_bytes(found[-1][:HASH_BYTES], "big")
        self._dropped_slots.clear()


def _slots_dropped_by(args: list[bytes]) -> Collection[int]:
    """Return the slots of Valkey's `CLUSTER FLUSHSLOT slot` or Redis's `TRIMSLOTS RANGES n first last...`."""
    if args[0] == b"CLUSTER":
        return [int(args[2])] if args[1].upper() == b"FLUSHSLOT" else []
    ends = [int(word) for word in takewhile(bytes.isdigit, args[3:])]
    return [
        slot for first, last in zip(ends[::2], ends[1::2], strict=True) for slot in range(first, last + 1)
    ]


def now_ms() -> int:
    """Return the Unix time in milliseconds."""
    return int(time.time() * 1000)
