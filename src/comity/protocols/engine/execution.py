"""The interface through which the core runs commands on a backend's rows, without knowing either format."""

from bisect import bisect_right
from collections.abc import Sequence
from operator import itemgetter
from typing import Protocol

import msgspec

from comity.protocols.engine.batches import Command
from comity.protocols.engine.contract import ABSENT, Abilities, Commit, Range, Row


class Snapshot:
    """The rows that a batch needs, and their content at one moment.

    If a run lacks a row, all are read again with it. So no command ever sees rows of different moments.
    """

    is_predicted = False
    """Whether the rows come from a cache instead. Then no reply counts before a commit has checked them."""

    def __init__(self) -> None:
        self.wanted_places: dict[bytes, None] = {}
        self.wanted_ranges: dict[Range, None] = {}
        self.likely_places: list[bytes] = []
        """The rows that the first read includes on the chance that they are needed."""
        self.rounds = 0
        """The number of reads so far."""
        self.watch_count = 0
        """The number of WATCH commands that the node had answered before the first read."""
        self.seed = 0
        """Decides the random choices of all runs, so that a repeated run needs the same rows."""
        self.rows: dict[bytes, Row] = {}
        self.ranges: Sequence[Range] = ()
        """The ranges whose rows are all in `rows`, in order."""

    def fill(self, places: Sequence[bytes], ranges: Sequence[Range], found: list[Row]) -> None:
        """Replace the content by the result of reading `places` and `ranges`."""
        self.rows = {place: Row(place, None, ABSENT) for place in places}
        self.rows.update({row.place: row for row in found})
        self.ranges, self.likely_places = sorted(ranges), []
        self.rounds += 1

    def get(self, place: bytes) -> Row | None:
        """Return a row, which may be absent, or None if it has not been read."""
        row = self.rows.get(place)
        if row is None and covers(self.ranges, place):
            return Row(place, None, ABSENT)
        return row


def covers(ranges: Sequence[Range], place: bytes) -> bool:
    """Return whether a row key lies in one of `ranges`, which must be sorted and disjoint."""
    count = bisect_right(ranges, place, key=itemgetter(0))
    return count > 0 and place < ranges[count - 1].end


class Run(msgspec.Struct):
    """The result of executing the commands of a batch in order, as far as that was possible."""

    replies: list[bytes] = []
    """The replies to the first commands."""
    settled: int = 0
    """How many of the `replies` precede the first change, and so do not depend on the commit."""
    writers: list[Command] = []
    """The commands that have changed what clients can see."""
    outdated: list[Command] = []
    """The commits of transactions that were refused because a key has changed since they read it."""
    resolved: list[Command] = []
    """The writes and transactions that end without a change, after an earlier attempt has met a conflict."""
    commit: Commit | None = None
    """None if nothing has changed, or if the next command lacks rows or has an error."""
    lacks_rows: bool = False
    """Whether the next command needs rows that are now wanted in the snapshot."""
    error: str = ""
    """Why the next command cannot be part of the batch."""


class Executor(Protocol):
    """Runs commands on the rows of one group."""

    def new_token(self) -> bytes:
        """Return a value for a receipt that no other commit has."""

    def predict(self, commands: Sequence[Command]) -> Snapshot | None:
        """Return cached rows to run the commands on, if they are likely to be current."""

    def on_read(self, snapshot: Snapshot) -> None:
        """Note the rows that a read has returned."""

    def on_committed(self, commit: Commit, version: int) -> None:
        """Note the rows that a commit has written, and their version, which never repeats."""

    def on_failed(self) -> None:
        """Note that a call has failed, after which any row may be different."""

    def plan(self, commands: Sequence[Command], abilities: Abilities, may_skip_reads: bool) -> Snapshot:
        """Return an empty snapshot that wants the rows which the commands are known to need. With
        `may_skip_reads`, it leaves out those that they only overwrite.
        """

    def run(
        self, commands: Sequence[Command], snapshot: Snapshot, abilities: Abilities, marks_keys: bool
    ) -> Run:
        """Execute commands. With `marks_keys`, the commit also stores a marker for each key that changes."""
