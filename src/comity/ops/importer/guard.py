"""Refuses an import without --follow, before its first write, if it would undo writes or lack a database.

If the destination may have data, the source is read once more to compare the two. An import is harmless if
they have no key in common, if the destination has every key with the source's value, or if it continues one
that was interrupted, and the keys that have arrived are unchanged.
"""

import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain

import redis

from comity.formats.errors import FormatError
from comity.ops.errors import CommandError
from comity.ops.importer.import_record import ImportRecord
from comity.ops.transfer.connection import Command, is_error
from comity.ops.transfer.equality import Expected
from comity.ops.transfer.payloads import string_payload
from comity.ops.transfer.report import NO_DATABASE
from comity.ops.transfer.target import Target
from comity.ops.transfer.writer import BATCH_BYTES, BATCH_COMMANDS
from comity.store.rdb.runs import SmallValue
from comity.store.scripts.libraries import LibraryError, name_of
from comity.store.types.registry import digest_of, type_created_by


class ConflictError(Exception):
    """The import could undo a write to the destination. The message says which."""


def require_all_databases(left_out: Collection[int], unlisted: str = "") -> None:
    """Raise `CommandError` if the source has other databases than 0, or cannot list them."""
    if left_out or unlisted:
        numbers = ", ".join(map(str, sorted(left_out)))
        found = f"has keys in other databases ({numbers})" if left_out else f"may have others ({unlisted})"
        raise CommandError(
            f"only database 0 would be imported, but the source {found}; nothing was changed. Pass "
            "--database 0 to leave those behind, or remove the numbers from both URLs to import all",
            2,
        )


class Guard:
    """The checks of one import. `objection` is a reason that is already known not to write."""

    def __init__(
        self,
        target: Target,
        *,
        overwrites: bool = False,
        is_selection_chosen: bool = True,
        objection: str = "",
    ) -> None:
        self._target, self._overwrites, self._objection = target, overwrites, objection
        self._needs_all = not is_selection_chosen
        self.record = ImportRecord(target)

    def check(self, read_source: Callable[[Comparison], object], *, is_always_read: bool = False) -> None:
        """Raise `CommandError` unless the import may write. A dry run reports a conflict as a rejection.

        `is_always_read` is for a source that has more than keys and libraries to compare.
        """
        target = self._target
        comparison = Comparison(target, self.record, is_active=not self._overwrites)
        try:
            if self._objection and not self._overwrites:
                raise ConflictError(self._objection)
            if is_always_read or comparison.is_needed or self._needs_all:
                read_source(comparison)
                comparison.finish()
        except ConflictError as error:
            advice = "Pass --overwrite to replace the destination's data with the source's"
            if not target.dry_run:
                raise CommandError(f"{error}; nothing was changed. {advice}", 2) from None
            target.report.reject(NO_DATABASE, b"destination", f"{error}. {advice}")
        if self._needs_all:
            require_all_databases(target.report.skipped_databases)


class Comparison:
    """A sink that writes nothing, and raises `ConflictError` for what the destination may have changed."""

    def __init__(self, target: Target, record: ImportRecord, *, is_active: bool) -> None:
        self._target, self._record, self.is_active = target, record, is_active
        self._libraries = target.libraries() if is_active else {}
        self._databases: Collection[int] | None = None if is_active else ()
        """The databases that may have keys in the destination, or None if it cannot list them."""
        with suppress(ValueError, redis.ResponseError):
            self._databases = target.key_databases() if is_active else ()
        self.compares_keys = is_active and (self._databases != [] or bool(record.hashes))
        self._database = self._bytes = 0
        self._batch: dict[bytes, Callable[[], Expected]] = {}
        self._is_repeated = False
        """Whether the destination shows that it has had these keys."""
        self._missing = ""
        """One of the source's keys that the destination lacks."""

    @property
    def is_needed(self) -> bool:
        """Whether the destination may have keys or libraries, or has had some."""
        return self.compares_keys or bool(self._libraries)

    def existing(self, database: int, keys: Sequence[bytes]) -> list[bytes]:
        """Return those of the source's keys that the destination has."""
        replies = [0] * len(keys)
        if self._databases is None or database in self._databases:
            replies = self._target.read(database, [(b"EXISTS", key) for key in keys])
        for key, reply in zip(keys, replies, strict=True):
            if is_error(reply):
                raise ConflictError(
                    f"cannot tell whether the destination has {_label(database, key)}: {reply}"
                )
            self._is_repeated |= self._record.has_imported(database, key)
            self._is_repeated |= bool(reply) and not self._record.was_interrupted
            if not (reply or self._missing):
                self._missing = _label(database, key)
        return [key for key, reply in zip(keys, replies, strict=True) if reply]

    def finish(self) -> None:
        """Compare the remaining keys."""
        self._compare()
        if self._is_repeated and self._missing:
            raise ConflictError(
                f"the destination has had some of these keys, and may since have deleted {self._missing}"
            )

    # -- the methods of `Sink` and `KeySink`

    def wants(self, database: int, key: bytes) -> bool:
        """Return whether a key must be compared."""
        return self._target.wants(database, key) and self.compares_keys

    def put_run(self, database: int, run: Sequence[SmallValue]) -> None:
        """Compare the selected keys of a run."""
        for key, expires_ms, data, is_dump in run:
            if self.wants(database, key):
                self.put_dump(database, key, expires_ms, data if is_dump else string_payload(data))

    def put_dump(self, database: int, key: bytes, expires_ms: int, dump: bytes) -> None:
        """Compare a key with a DUMP payload."""
        self._add(database, key, expires_ms, partial(Expected.of_payload, key, expires_ms, dump), len(dump))

    def put_commands(self, database: int, key: bytes, expires_ms: int, commands: Iterable[Command]) -> None:
        """Compare a key with the value that the commands build."""
        rest, size = iter(commands), 0
        if (first := next(rest, None)) is None:
            return

        def measured() -> Iterator[Command]:
            nonlocal size
            for command in chain([first], rest):
                size += sum(map(len, command))
                yield command

        digest = digest_of(measured())
        expected = Expected(key, expires_ms, type_created_by(first), size, lambda _: digest, None)
        self._add(database, key, expires_ms, lambda: expected, len(key))

    def load_library(self, code: bytes) -> None:
        """Compare a function library."""
        with suppress(LibraryError):  # The import reports it.
            if self._libraries.get((name := name_of(code)).encode(), code) != code:
                raise ConflictError(f"the destination has other code for the function library {name!r}")

    def delete(self, database: int, key: bytes) -> None:
        """Do nothing, because the source no longer has the key."""

    def reject(self, database: int, key: bytes, reason: str) -> None:
        """Do nothing, because the import will not write the key."""

    def _add(
        self, database: int, key: bytes, expires_ms: int, value: Callable[[], Expected], size: int
    ) -> None:
        if database != self._database or len(self._batch) >= BATCH_COMMANDS or self._bytes >= BATCH_BYTES:
            self._compare()
        if not 0 < expires_ms <= time.time() * 1000:
            self._database, self._batch[key] = database, value
            self._bytes += size

    def _compare(self) -> None:
        database, batch, self._batch, self._bytes = self._database, self._batch, {}, 0
        values = []
        for key in self.existing(database, [*batch]) if batch else ():
            with suppress(FormatError):  # The import rejects the key.
                values.append(batch[key]())
        held = self._target.holds_values(database, values) if values else []
        for each, is_equal in zip(values, held, strict=True):
            if not is_equal:
                label = _label(database, each.key)
                raise ConflictError(f"the destination has {label}, and it may be newer than the source's")


def _label(database: int, key: bytes) -> str:
    return f"the key {repr(key[:100])[1:]}" + (f" of database {database}" if database else "")
