"""Makes the selected keys of a destination's database equal to the local copy, in bounded memory."""

from collections.abc import Iterator

from comity.ops.follow.sender import Sender, is_alive, small_payload
from comity.ops.follow.source import Source, Stored, place_of
from comity.ops.importer.aof.loaded_runs import Portion
from comity.ops.transfer.payloads import small_value
from comity.ops.transfer.target import Target
from comity.store.engines.layout import EXPIRES_MS
from comity.store.errors import CommandError
from comity.store.rdb.runs import RUN_BYTES, RUN_KEYS, SmallValue

STEP_KEYS = 10_000
COMPARED_KEYS, COMPARED_BYTES = 500, 1 << 20
"""Values are compared with the destination's once there are this many, or they have this many bytes."""


class Reconciliation:
    """Deletes what the copy lacks and writes what differs, in steps between which the copy advances.

    So the changes of keys that it has yet to reach need not be sent, and few are left when it ends.
    """

    def __init__(self, source: Source, target: Target, sender: Sender, database: int) -> None:
        self._source, self._target, self._sender, self._database = source, target, sender, database
        self._next_place = 0
        self._has_keys: bool | None = None
        """Whether the destination had any of the copy's keys. None before the first step."""
        self._portions: Iterator[Portion] | None = None
        """The rest of `Source.first_copy`, if that is used. It has no order, so all changes are sent."""
        self.is_done = False
        sender.forget(database)

    def will_reach(self, key: bytes) -> bool:
        """Return whether a later step writes a key, if the copy has it then."""
        return self._portions is None and place_of(key) >= self._next_place

    def step(self) -> Iterator[int]:
        """Reconcile the next `STEP_KEYS` keys. Yield how many more keys of the copy are done."""
        if self._has_keys is None:
            self._has_keys = self._delete_others()
            self._portions = None if self._has_keys else self._source.first_copy(self._database)
        if self._portions is not None:
            yield from self._copy_portions(self._portions)
        else:
            yield from (self._compare if self._has_keys else self._copy)(self._next_keys())

    def _copy_portions(self, portions: Iterator[Portion]) -> Iterator[int]:
        target, database, left = self._target, self._database, STEP_KEYS
        for run, keys in portions:
            yield target.put_run(database, run)
            for key in keys:
                if target.wants(database, key) and (stored := self._source.find(database, key)):
                    self._sender.replace(database, key, stored)
                    yield 1
            if (left := left - len(run) - len(keys)) <= 0:
                return
        self.is_done = True

    def _next_keys(self) -> Iterator[tuple[bytes, Stored]]:
        source, target, database, last_place = self._source, self._target, self._database, None
        keys = source.keys(database, self._next_place) if database in source.databases() else ()
        for number, each in enumerate(keys, 1):
            if last_place is not None and place_of(each[0]) > last_place:
                self._next_place = last_place + 1
                return
            if number == STEP_KEYS:
                last_place = place_of(each[0])
            if target.wants(database, each[0]):
                yield each
        self.is_done = True

    def _copy(self, keys: Iterator[tuple[bytes, Stored]]) -> Iterator[int]:
        """Write keys that the destination lacks, the small ones in runs."""
        run: list[SmallValue] = []
        size = 0
        for key, stored in keys:
            is_wanted = not stored.rejection and (not stored.cell[EXPIRES_MS] or is_alive(stored))
            if not (is_wanted and (small := small_value(key, stored.cell))):
                self._sender.replace(self._database, key, stored)
                yield 1
                continue
            run.append(small)
            size += len(key) + len(small[2])
            if len(run) >= RUN_KEYS or size >= RUN_BYTES:
                self._target.put_run(self._database, run)
                yield len(run)
                run, size = [], 0
        self._target.put_run(self._database, run)
        yield len(run)

    def _compare(self, keys: Iterator[tuple[bytes, Stored]]) -> Iterator[int]:
        """Write the keys that the destination lacks, or has with another value."""
        target, sender, database = self._target, self._sender, self._database
        batch: list[tuple[bytes, Stored, bytes]] = []
        size = 0
        for key, stored in keys:
            if dump := _comparable(key, stored):
                batch.append((key, stored, dump))
                size += len(key) + len(dump)
            else:
                sender.replace_if_different(database, key, stored)
            if len(batch) >= COMPARED_KEYS or size >= COMPARED_BYTES:
                _replace_different(target, sender, database, batch)
                batch, size = [], 0
            yield 1
        _replace_different(target, sender, database, batch)

    def _delete_others(self) -> bool:
        """Delete the destination's keys that the copy lacks, and return whether any are left."""
        has_keys = False
        for keys in self._target.keys(self._database):
            others = [key for key in keys if self._source.find(self._database, key) is None]
            others = [key for key in others if not self._source.may_be_moving(self._database, key)]
            has_keys |= len(others) < len(keys)
            self._target.delete_from_replicas(self._database, others)
            for key in others:
                self._sender.replace(self._database, key, None)
        return has_keys


def _comparable(key: bytes, stored: Stored) -> bytes:
    """Return the DUMP payload of a value that can be compared in a batch, or b""."""
    if stored.rejection or not is_alive(stored):
        return b""
    try:
        return small_payload(key, stored)
    except CommandError:
        return b""


def _replace_different(
    target: Target, sender: Sender, database: int, batch: list[tuple[bytes, Stored, bytes]]
) -> None:
    if not batch:
        return
    held = target.holds(database, [(key, stored.cell[EXPIRES_MS], dump) for key, stored, dump in batch])
    for (key, stored, _), is_held in zip(batch, held, strict=True):
        if not is_held:
            sender.replace(database, key, stored)
