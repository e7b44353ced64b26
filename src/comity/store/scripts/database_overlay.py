"""The overlay of a cross-shard request, which may select other databases and move keys between them."""

from collections import defaultdict
from collections.abc import Callable, Collection
from itertools import takewhile
from typing import NamedTuple

from comity.formats.resp import OK, integer
from comity.store.command import Command
from comity.store.command_table import LISTING_COMMANDS
from comity.store.commands.databases import names_database
from comity.store.commands.migration import copy_commands
from comity.store.commands.ranges import RANGE_SCAN, range_options, range_page
from comity.store.commands.transfers import MOVE_FROM
from comity.store.commands.two_phase import FLUSH_COMMANDS
from comity.store.compat import replies
from comity.store.compat.arguments import syntax_error
from comity.store.engines.layout import EXPIRES_MS, HASH_BYTES, VALUE
from comity.store.errors import CommandError
from comity.store.feed.records import FLUSH_EVENT
from comity.store.old_formats import WITH_GROUP_LOCKS
from comity.store.scripts.fetched_keys import FetchedDatabases, FetchedKeys, Outcome, OutcomeRecorder
from comity.store.scripts.listings import listing_of
from comity.store.scripts.overlay import Overlay
from comity.store.scripts.stand_ins import StandIns
from comity.store.state.change_feed import UNWATCHED, ChangeFeed, Report
from comity.store.types.registry import note_arrival
from comity.store.values.partial_tree import NOT_FETCHED

ParseIndex = Callable[[bytes], int | bytes]
"""Returns the database that an argument names, or an error reply."""

FlushedGroups = Callable[[int, bytes], Collection[int]]
"""Returns the groups that a flush empties, given the selected database and the command's name."""
GroupOfKey = Callable[[int, bytes], int]
"""Returns the number of the group that owns a key, given its database and its name."""
OrderedGroups = Callable[[int, bytes], Collection[int]]
"""Likewise, returns all groups of the key's keyspace if it is partitioned by range, and otherwise none."""
NewReporter = Callable[[Overlay, Callable[[bytes], Report]], ChangeFeed]
"""Returns a feed that adds the events of an overlay's changes to the report for each key."""

SAME_OBJECT = b"-ERR source and destination objects are the same\r\n"
NEEDS_OWN_RUN = b"-ERR the request uses all keys, and will run again\r\n"
"""The `Overlay.abort_reason` of an optimistic run that lists or flushes keys. No client sees it."""
MAX_GUESSED_REPLIES = 1000
"""How many commands that lack a row reply 0. Their run is discarded, but an error would end a script before
it has shown which other rows it needs. Without a limit, it might loop forever.
"""
_SPANNING_COMMANDS = frozenset({b"MOVE", b"COPY", *FLUSH_COMMANDS, *LISTING_COMMANDS})
_NOT_FETCHED_REPLY = replies.error(NOT_FETCHED)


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
        "_guesses",
        "_ordered_groups",
        "_parse_index",
        "_recorders",
        "_selected",
        "command_database",
        "flushed_groups",
        "new_reporter",
        "reports",
        "stand_ins",
    )

    def __init__(
        self,
        fetched: FetchedDatabases,
        database: int,
        parse_index: ParseIndex,
        groups_of_flush: FlushedGroups,
        group_of_key: GroupOfKey,
        ordered_groups: OrderedGroups,
    ) -> None:
        super().__init__(FetchedKeys(fetched.now_ms, 0, fetched.format))
        self.rows.on_progress = fetched.on_progress
        self._fetched = fetched
        self._guesses = 0
        self.stand_ins: StandIns | None = None
        self._ordered_groups = ordered_groups
        self._parse_index = parse_index
        self._groups_of_flush = groups_of_flush
        self._group_of_key = group_of_key
        self.flushed_groups: set[int] = set()
        """The groups that the commit must empty before it applies the `outcomes`."""
        self.new_reporter: NewReporter | None = None
        """Set before the first command if the groups need `reports`."""
        self.reports: defaultdict[int, Report] = defaultdict(Report)
        """The events of the commands so far, by group."""
        self._recorders: dict[int, OutcomeRecorder] = {}
        self._selected = self.command_database = database
        """The database in which the next command of the transaction starts."""

    def begin_request_in(self, database: int, parse_index: ParseIndex) -> None:
        """Call `begin_request` for all databases. The request may come from another connection."""
        self.begin_request()
        self._selected = self.command_database = database
        self._parse_index = parse_index
        for recorder in self._recorders.values():
            recorder.overlay.begin_request()

    def accessed_keys(self) -> set[bytes]:
        """Return the keys that the current request has accessed, in any database."""
        return set().union(*[recorder.overlay.touched_keys for recorder in self._recorders.values()])

    @property
    def is_full(self) -> bool:
        """Whether the requests so far have done as much work as one log entry should."""
        return self.is_budget_spent or any(each.overlay.is_budget_spent for each in self._recorders.values())

    @property
    def has_lacked_data(self) -> bool:
        return self._fetched.is_incomplete or self._fetched.has_borrowed_too_much

    def begin_command(self) -> None:
        """Undo the SELECT of an earlier script, which lasts only until that script ends."""
        self._selected = self.command_database

    def selected_database(self, own: int) -> int:
        return self._selected

    def _overlay_of(self, database: int) -> Overlay:
        if database not in self._recorders:
            recorder = self._recorders[database] = OutcomeRecorder(self._fetched[database])
            if self.new_reporter is not None:
                reports, group_of = self.reports, self._group_of_key
                recorder.overlay.changes = self.new_reporter(
                    recorder.overlay, lambda key: reports[group_of(database, key)]
                )
        overlay = self._recorders[database].overlay
        overlay.set_protocol(self.protocol)
        return overlay

    def call(self, args: list[bytes], command: Command | None = None) -> bytes:
        name = args[0].upper()
        if name == b"SELECT":
            if isinstance(index := self._parse_index(args[1]), bytes):
                return index
            self._selected = index
            return OK
        if name in _SPANNING_COMMANDS and (reply := self._execute_spanning(args)):
            return reply
        overlay = self._overlay_of(self._selected)
        reply = overlay.call(args, command)
        self.abort_reason = self.abort_reason or overlay.abort_reason
        if reply == _NOT_FETCHED_REPLY and self._guesses < MAX_GUESSED_REPLIES:
            self._guesses += 1
            return replies.ZERO
        if self.stand_ins is not None and len(args) > 1:
            if not self._fetched[self._selected].missing_keys.keys().isdisjoint(args):
                return self.stand_ins.replace(args, reply)
            self.stand_ins.record(args, reply)
        return reply

    def execute_in_transaction(self, args: list[bytes]) -> bytes:
        name = args[0].upper()
        if (name in _SPANNING_COMMANDS or name == RANGE_SCAN) and (reply := self._execute_spanning(args)):
            return reply
        return self._with_abort_reason(self._overlay_of(self._selected).execute_in_transaction(args))

    def _execute_spanning(self, args: list[bytes]) -> bytes | None:
        """Execute a command that needs more than named keys of one database. Return None for any other."""
        if names_database(args, self._selected):
            return self._transfer(args)
        if args[0].upper() == b"COPY":
            return None
        if self._fetched.lender_of is not None:
            self.abort_reason = NEEDS_OWN_RUN
            return NEEDS_OWN_RUN
        if args[0].upper() in LISTING_COMMANDS:
            return self._list(args)
        if args[0].upper() == RANGE_SCAN:
            return self._range(args)
        return self._flush(args) if self._is_flush(args) else None

    def _with_abort_reason(self, reply: bytes) -> bytes:
        """Return a command's reply. If the command has aborted its database's overlay, abort the request."""
        self.abort_reason = self.abort_reason or self._overlay_of(self._selected).abort_reason
        return reply

    def _list(self, args: list[bytes]) -> bytes:
        """Execute one of the `LISTING_COMMANDS` on the keys that the groups have listed. If they have not
        been asked yet, they will be, and the request runs again.
        """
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
            count += (cell[VALUE] is not None) - bool(was_counted)
        return integer(count)

    def _range(self, args: list[bytes]) -> bytes | None:
        """Execute COMITY.RANGE on a listing of the keys that start as both bounds do. Return None if the
        keyspace has no order.
        """
        database, start, end = self._selected, args[1], args[2]
        if not (groups := self._ordered_groups(database, start)):
            return None
        common = takewhile(
            lambda pair: pair[0] == pair[1] and pair[0] not in b"*?[\\", zip(start, end, strict=False)
        )
        if (reply := self._list([b"KEYS", bytes([byte for byte, _ in common]) + b"*"]))[:1] == b"-":
            return reply
        overlay = self._overlay_of(database)
        keys = [
            (key, cell[EXPIRES_MS])
            for place, cell in overlay.walk()
            if start <= (key := place[HASH_BYTES:]) < end and self._group_of_key(database, key) in groups
        ]
        try:
            limit, backwards = range_options(args)
            return range_page(overlay, sorted(keys, reverse=backwards), limit, backwards)
        except CommandError as error:
            return self._with_abort_reason(overlay.error_reply(error))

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
                    overlay, recorder = self._overlay_of(database), self._recorders[database]
                    recorder.pause_events()
                    overlay.execute_in_transaction([b"DEL", key])
                    recorder.resume_events()
        for group in groups if self.new_reporter else ():
            self.reports[group].events.append(FLUSH_EVENT)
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
        if (replaced := target.cell(transfer.target_key)) is not None and not transfer.replaces:
            return replies.ZERO
        rows = self._fetched[self._selected].partial_rows
        try:
            commands = copy_commands(transfer.target_key, cell, keeps_pages=True)
        except Exception:
            if not rows.missing_rows:  # A command that met a missing row may have left a tree half changed.
                raise
        if rows.missing_rows:
            return replies.ONE  # The copy is incomplete. The request runs again with the missing rows.
        self._recorders[transfer.target_database].pause_events()
        for copy_command in commands:
            if (reply := target.execute_in_transaction(copy_command))[:1] == b"-":
                self.abort_reason = reply
                return reply
        note_arrival(target, transfer.target_key, cell[VALUE], replaced)
        if transfer.deletes_source:
            self._recorders[self._selected].pause_events()
            source.execute_in_transaction([b"DEL", transfer.source_key])
            self._recorders[self._selected].record_transfer(transfer.source_key, MOVE_FROM)
        event = b"move_to" if transfer.deletes_source else b"copy_to"
        self._recorders[transfer.target_database].record_transfer(transfer.target_key, event)
        return replies.ONE

    def release_rows(self) -> None:
        """Free the fetched and the written rows before the `outcomes` are committed, which copies those
        several times. Nothing can run on this overlay or its fetched keys afterwards.
        """
        for fetched in self._fetched.values():
            fetched.partial_rows.dirty = {}
        for recorder in self._recorders.values():
            recorder.overlay.rows.dirty = {}
            recorder.overlay.changes = UNWATCHED  # A reporter and its overlay form a cycle.

    def outcomes(self) -> dict[int, Outcome]:
        """Return the reads and writes of each database. They are valid only if no keys remain to be fetched
        afterwards.
        """
        if self.abort_reason or self.has_lacked_data:
            return {}
        return {database: recorder.outcome() for database, recorder in self._recorders.items()}
