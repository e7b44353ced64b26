"""The overlay of a cross-shard request, which may select other databases and move keys between them."""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import NamedTuple

from comity.formats.resp import OK, integer
from comity.formats.versions import WITH_GROUP_LOCKS, WITH_VALIDATED_LISTINGS
from comity.store.command import Command
from comity.store.command_table import LISTING_COMMANDS
from comity.store.commands.databases import names_database
from comity.store.commands.migration import copy_commands
from comity.store.commands.transfers import MOVE_FROM
from comity.store.commands.two_phase import FLUSH_COMMANDS
from comity.store.compat import replies
from comity.store.compat.arguments import syntax_error
from comity.store.errors import CommandError
from comity.store.scripts.fetched_keys import FetchedDatabases, FetchedKeys, Outcome, OutcomeRecorder
from comity.store.scripts.listings import listing_of
from comity.store.scripts.overlay import Overlay

ParseIndex = Callable[[bytes], int | bytes]
"""Returns the database that an argument names, or an error reply."""

FlushedGroups = Callable[[int, bytes], Collection[int]]
"""Returns the groups that a flush empties, given the selected database and the command's name."""
GroupOfKey = Callable[[int, bytes], int]
"""Returns the number of the group that owns a key, given its database and its name."""

SAME_OBJECT = b"-ERR source and destination objects are the same\r\n"
LISTING_NEEDS_FINALIZE = (
    b"-CROSSSLOT a script can list or count the keys of several shards only after `comity upgrade finalize`: "
    b"nothing was done\r\n"
)


class KeyTransfer(NamedTuple):
    """A parsed MOVE or COPY. `replaces` is the option REPLACE, and `deletes_source` is true for MOVE."""

    source_key: bytes
    target_database: int
    target_key: bytes
    replaces: bool
    deletes_source: bool


def parse_transfer(args: list[bytes], selected: int, parse_index: ParseIndex) -> KeyTransfer | bytes:
    """Parse a MOVE or COPY in the database `selected`. Return the error reply if it is invalid."""
    moves = args[0].upper() == b"MOVE"
    options = iter([b"DB", args[2]] if moves else args[3:])
    database, replaces = selected, False
    for option in options:
        if option.upper() == b"REPLACE":
            replaces = True
        elif option.upper() == b"DB" and (word := next(options, None)) is not None:
            if isinstance(index := parse_index(word), bytes):
                return index
            database = index
        else:
            return replies.error(syntax_error().text)
    target_key = args[1 if moves else 2]
    if (database, target_key) == (selected, args[1]):
        return SAME_OBJECT
    return KeyTransfer(args[1], database, target_key, replaces, moves)


class DatabaseOverlay(Overlay):
    """An overlay that passes each command to the overlay of the selected database.

    It holds no keys itself, only what belongs to the whole request: its publications and its limits.
    """

    __slots__ = (
        "_fetched",
        "_group_of_key",
        "_groups_of_flush",
        "_parse_index",
        "_recorders",
        "_selected",
        "command_database",
        "flushed_groups",
    )

    def __init__(
        self,
        fetched: FetchedDatabases,
        database: int,
        parse_index: ParseIndex,
        groups_of_flush: FlushedGroups,
        group_of_key: GroupOfKey,
    ) -> None:
        super().__init__(FetchedKeys(fetched.now_ms, 0, fetched.format))
        self.rows.on_progress = fetched.on_progress
        self._fetched = fetched
        self._parse_index = parse_index
        self._groups_of_flush = groups_of_flush
        self._group_of_key = group_of_key
        self.flushed_groups: set[int] = set()
        """The groups that the commit must empty before it applies the `outcomes`."""
        self._recorders: dict[int, OutcomeRecorder] = {}
        self._selected = self.command_database = database
        """The database in which the next command of the transaction starts."""

    def begin_command(self) -> None:
        """Undo the SELECT of an earlier script, which lasts only until that script ends."""
        self._selected = self.command_database

    def selected_database(self, own: int) -> int:
        return self._selected

    def _overlay_of(self, database: int) -> Overlay:
        if database not in self._recorders:
            self._recorders[database] = OutcomeRecorder(self._fetched[database])
        overlay = self._recorders[database].overlay
        overlay.set_protocol(self.protocol)
        return overlay

    def call(self, args: list[bytes], command: Command | None = None) -> bytes:
        if args[0].upper() == b"SELECT":
            if isinstance(index := self._parse_index(args[1]), bytes):
                return index
            self._selected = index
            return OK
        if args[0].upper() != b"CLIENT" and names_database(args, self._selected):
            return self._transfer(args)
        if self._is_flush(args):
            return self._flush(args)
        if args[0].upper() in LISTING_COMMANDS:
            return self._list(args)
        return self._with_abort_reason(self._overlay_of(self._selected).call(args, command))

    def execute_in_transaction(self, args: list[bytes]) -> bytes:
        if args[0].upper() != b"CLIENT" and names_database(args, self._selected):
            return self._transfer(args)
        if self._is_flush(args):
            return self._flush(args)
        if args[0].upper() in LISTING_COMMANDS:
            return self._list(args)
        return self._with_abort_reason(self._overlay_of(self._selected).execute_in_transaction(args))

    def _with_abort_reason(self, reply: bytes) -> bytes:
        """Return a command's reply. If the command has aborted its database's overlay, abort the request."""
        self.abort_reason = self.abort_reason or self._overlay_of(self._selected).abort_reason
        return reply

    def _list(self, args: list[bytes]) -> bytes:
        """Execute one of the `LISTING_COMMANDS` on the keys that the groups have listed. If they have not
        been asked yet, they will be, and the request runs again.
        """
        if self.format < WITH_VALIDATED_LISTINGS:
            self.abort_reason = self.abort_reason or LISTING_NEEDS_FINALIZE
            return LISTING_NEEDS_FINALIZE
        fetched, overlay = self._fetched[self._selected], self._overlay_of(self._selected)
        try:
            listing = listing_of(args, self.now_ms)
        except CommandError as error:
            return replies.error(error.text)
        if listing not in fetched.listings:
            fetched.missing_listings[listing] = args
        by_group, flushed = fetched.listings.get(listing, {}), self.flushed_groups
        results = [result for number, result in by_group.items() if number not in flushed]
        if listing.pattern is not None:
            fetched.show(listing, results)
            return self._with_abort_reason(overlay.call(args))
        count = sum([result.digest for result in results])
        for key, cell in overlay.dirty.items():
            was_counted = fetched.version(key)[0] and self._group_of_key(self._selected, key) not in flushed
            count += (cell[0] is not None) - bool(was_counted)
        return integer(count)

    def _is_flush(self, args: list[bytes]) -> bool:
        """Return whether a command is a flush that two-phase commit can isolate in this cluster format."""
        return args[0].upper() in FLUSH_COMMANDS and self.format >= WITH_GROUP_LOCKS

    def _flush(self, args: list[bytes]) -> bytes:
        """Execute FLUSHDB or FLUSHALL, and return its reply.

        Deleting the fetched keys is enough here: if a later command uses another key, that key is fetched and
        the request runs again.
        """
        if [word.upper() for word in args[1:]] not in ([], [b"SYNC"], [b"ASYNC"]):
            return replies.error(syntax_error().text)
        groups = self._groups_of_flush(self._selected, args[0].upper())
        self.flushed_groups.update(groups)
        for database, fetched in self._fetched.items():
            for key in fetched.versions:
                if self._group_of_key(database, key) in groups:
                    self._overlay_of(database).execute_in_transaction([b"DEL", key])
        return OK

    def _transfer(self, args: list[bytes]) -> bytes:
        """Execute MOVE or COPY, and return its reply."""
        transfer = parse_transfer(args, self._selected, self._parse_index)
        if isinstance(transfer, bytes):
            return transfer
        source = self._overlay_of(self._selected)
        if (cell := source.cell(transfer.source_key)) is None:
            return replies.ZERO
        target = self._overlay_of(transfer.target_database)
        if target.cell(transfer.target_key) is not None and not transfer.replaces:
            return replies.ZERO
        rows = self._fetched[self._selected].partial_rows
        try:
            commands = copy_commands(transfer.target_key, cell, keeps_pages=True)
        except Exception:
            if not rows.missing_rows:  # A command that met a missing row may have left a tree half changed.
                raise
        if rows.missing_rows:
            return replies.ONE  # The copy is incomplete. The request runs again with the missing rows.
        for copy_command in commands:
            if (reply := target.execute_in_transaction(copy_command))[:1] == b"-":
                self.abort_reason = reply
                return reply
        if transfer.deletes_source:
            source.execute_in_transaction([b"DEL", transfer.source_key])
            self._recorders[self._selected].record_transfer(transfer.source_key, MOVE_FROM)
        event = b"move_to" if transfer.deletes_source else b"copy_to"
        self._recorders[transfer.target_database].record_transfer(transfer.target_key, event)
        return replies.ONE

    def outcomes(self) -> dict[int, Outcome]:
        """Return the reads and writes of each database. They are valid only if no keys remain to be fetched
        afterwards.
        """
        if self.abort_reason or self._fetched.is_incomplete:
            return {}
        return {database: recorder.outcome() for database, recorder in self._recorders.items()}
