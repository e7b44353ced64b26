"""Sends the current values of keys, and the function libraries, from the local copy to the destination."""

import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from comity.formats import phrases
from comity.ops.follow.edits import EditTracker
from comity.ops.follow.source import Stored
from comity.ops.importer.rdb_values import file_of_pieces
from comity.ops.transfer.connection import Command, info_fields, is_error, is_unknown_command
from comity.ops.transfer.payloads import small_value, spool, string_payload
from comity.ops.transfer.report import NO_DATABASE
from comity.ops.transfer.target import Target
from comity.store.commands.patches import is_large
from comity.store.engines.layout import EXPIRES_MS, VALUE
from comity.store.errors import CommandError
from comity.store.rdb.files import SMALL_VALUE_BYTES, Entry, RdbFile
from comity.store.rdb.flavors import Flavor
from comity.store.types.data_type import RdbValue
from comity.store.types.registry import find_codec, key_pieces, type_of
from comity.store.values.field_ttl import first_expiry_ms, has_expired

UNLISTED_LIBRARIES = b"libraries of the destination"


def now_ms() -> int:
    """Return the Unix time."""
    return time.time_ns() // 1_000_000


def is_alive(stored: Stored) -> bool:
    """Return whether a key has not expired, by this machine's clock or by that of the copy."""
    if not stored.cell[EXPIRES_MS] and isinstance(stored.cell[VALUE], bytes):
        return True
    return not has_expired(stored.cell, max(now_ms(), stored.context.now_ms))


def small_payload(key: bytes, stored: Stored, max_bytes: int = 0) -> bytes:
    """Return a value's DUMP payload, or b"" if it is large and exceeds `max_bytes`. Raises `CommandError`."""
    if isinstance(value := stored.cell[VALUE], bytes) and len(value) < SMALL_VALUE_BYTES:  # The common case.
        return string_payload(value)
    if small := small_value(key, stored.cell):
        return small[2]
    return _encode(key, stored, max(SMALL_VALUE_BYTES, max_bytes))[1].dump


def _encode(key: bytes, stored: Stored, small_bytes: int) -> tuple[RdbFile, Entry]:
    """Return an RDB file with one key, and its entry. A large value is encoded only as it is read."""
    file = file_of_pieces(0, key_pieces(stored.context, key, stored.cell, Flavor.VALKEY))
    return file, next(file.entries(small_bytes))


def _commands(key: bytes, stored: Stored) -> Iterator[Command]:
    """Return the commands that build a value of any size."""
    value = stored.cell[VALUE]
    if type_of(value).copying.has_portable_rebuild and not (
        value.kind.has_field_ttls and first_expiry_ms(value)
    ):
        return type_of(value).rebuild(key, value)  # This spares encoding and decoding each element.
    file, entry = _encode(key, stored, 0)
    found = find_codec(entry.rdb_type, file.flavor, entry.module)
    assert found is not None, "no codec can read a value that comity has encoded"
    return found[1].commands(RdbValue(key, file.reader, file.version_of(entry.rdb_type), now_ms(), spool))


class Sender:
    """Writes to a `Target`. The caller passes only keys that the target wants."""

    def __init__(
        self, target: Target, is_followed: Callable[[int, bytes], bool], *, owns_libraries: bool
    ) -> None:
        """With `owns_libraries`, it also deletes the libraries that never came from the source."""
        self._target, self._is_followed, self._owns_libraries = target, is_followed, owns_libraries
        self._libraries: dict[bytes, bytes] = {}
        """The source's libraries when they were last sent."""
        self._sent_names: set[bytes] = set()
        """The libraries that were sent, and are not known to be deleted."""
        self._edits = EditTracker()
        self._in_doubt: list[tuple[int, bytes, Stored | None]] = []
        """The keys whose edits may not have arrived."""

    def send(self, database: int, key: bytes, stored: Stored | None) -> None:
        """Bring a key that has changed up to date. Call `settle` before the source advances."""
        if (edits := self._edits.take(database, key, stored)) is None:
            # A leaderless source reports unchanged keys too, and rewriting a large one is costly.
            if stored and is_large(stored.cell[VALUE]) and self._is_leaderless(database, key):
                self.replace_if_different(database, key, stored)
            else:
                self.replace(database, key, stored)
            return

        def done(replies: list[Any] | None) -> bool:
            if not (has_arrived := edits.have_arrived(replies)):
                self._in_doubt.append((database, key, stored))
            return has_arrived

        self._target.edit(
            database,
            key,
            edits.commands,
            done,
            is_one_write=edits.is_one_write,
            may_be_missing=edits.has_other_expiry,
        )

    def settle(self) -> None:
        """Wait for the outcome of all edits, and write the whole value of each key that is in doubt."""
        self._target.flush()
        while self._in_doubt:
            self.replace(*self._in_doubt.pop())

    def forget(self, database: int) -> None:
        """Assume nothing about the destination's keys of a database."""
        self._edits.forget(database)

    def replace_if_different(self, database: int, key: bytes, stored: Stored) -> None:
        """Read a key of any size from the destination, and write it unless it is equal."""
        if (
            not stored.rejection
            and is_alive(stored)
            and self._target.holds_cells(database, [(key, stored.cell)])[0]
        ):
            self._edits.track(database, key, stored)
        else:
            self.replace(database, key, stored)

    def _is_leaderless(self, database: int, key: bytes) -> bool:
        limits = self._target.limits
        return limits.is_comity and not limits.supports_once(self._target.database_for(database) or 0, key)

    def replace(self, database: int, key: bytes, stored: Stored | None) -> None:
        """Write or delete a key, whatever the destination holds."""
        target = self._target
        if stored is None or not is_alive(stored):
            self._edits.forget_key(database, key)
            if self._is_followed(database, key):
                target.delete(database, key)
            return
        self._edits.track(database, key, stored)
        value, _, expires_ms = stored.cell
        if not (reason := stored.rejection):
            try:
                if isinstance(value, bytes) and len(value) < SMALL_VALUE_BYTES:
                    target.put_string(database, key, expires_ms, value)
                elif dump := small_payload(key, stored, target.whole_payload_bytes(database, key)):
                    target.put_dump(database, key, expires_ms, dump)
                else:
                    target.put_commands(database, key, expires_ms, partial(_commands, key, stored))
            except CommandError as error:
                reason = error.text.decode(errors="replace")
        if reason:
            target.reject(database, key, reason)
        elif not is_alive(stored):  # The target skips a key that has expired just now.
            target.delete(database, key)

    def send_libraries(self, libraries: dict[bytes, bytes], *, compare: bool = False) -> None:
        """Load and delete libraries if the source's have changed, or with `compare` in any case."""
        if libraries == self._libraries and not compare:
            return
        target, present = self._target, self._target.libraries()
        for code in self._libraries.values():
            target.report.withdraw_rejection(NO_DATABASE, code.partition(b"\n")[0])
        listing = target.call(0, b"FUNCTION", b"LIST")
        denial = str(listing) if is_error(listing) and not is_unknown_command(listing) else ""
        for name in self._sent_names:
            target.report.withdraw_rejection(NO_DATABASE, b"library " + name)
        if denial:
            self._delete_unlisted(libraries)
        # Changed ones are deleted first too, because a function may have moved from one library to another.
        for name, code in present.items():
            is_ours = self._owns_libraries or name in libraries or name in self._sent_names
            if is_ours and libraries.get(name) != code:
                target.delete_library(name)
        for name, code in libraries.items():
            if present.get(name) != code:
                target.load_library(code)
        self._libraries = dict(libraries)
        self._sent_names = {*libraries, *(name for name in self._sent_names if denial or name in present)}
        target.report.withdraw_rejection(NO_DATABASE, UNLISTED_LIBRARIES)
        if denial and self._owns_libraries:
            number = info_fields(target.call(0, b"INFO", b"memory")).get("number_of_libraries")
            if number is None or int(number) > len(libraries):
                reason = f"they cannot be listed, so some that the source lacks may remain: {denial}"
                target.report.reject(NO_DATABASE, UNLISTED_LIBRARIES, reason)

    def _delete_unlisted(self, libraries: dict[bytes, bytes]) -> None:
        """Delete the libraries that the source no longer has, from a destination that does not list them."""
        for name in sorted(self._sent_names - libraries.keys()):
            error = self._target.administer(b"FUNCTION", b"DELETE", name)
            if error and phrases.NOT_FOUND not in error:
                self._target.report.reject(NO_DATABASE, b"library " + name, error)
            else:
                self._sent_names.remove(name)
