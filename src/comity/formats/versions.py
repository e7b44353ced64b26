"""The format of a cluster: one number for how its nodes write log, state, snapshots and messages.

====== =============================================================================
format what is new in it
====== =============================================================================
1      everything, as it began
2      a value's record tells its type, and is 8 bytes shorter where it never expires
3      values with elements: hashes, lists, sets, sorted sets; and their commands
4      keyspaces in shards, and moves of keys from one group to another
5      transactions over several groups
6      the history of settings, and exceptions from them for single nodes
7      keyspaces in other engines
8      each log entry names its format, so that a command can change and older entries replay as before;
       digests for CLIENT ONCE, directory names in the catalogue, clock checks, edits of large collections
====== =============================================================================

A node reads several formats and writes one: the one that the control group has in force. The cluster goes on
to the next when an upgrade is finalized (`comity.node.control.cluster_version`). What is written
tells its format
once, in the first record of a segment of the log and in the meta record of a state or a snapshot; nodes
tell which ones they read when a link begins. So no single record or message has to tell.

A new format gets a line above and the next number in `READ`. Fields may be added to the end of a message or
a record without one, where a node that does not know them can do without.
"""

from __future__ import annotations

from typing import NamedTuple

UNNUMBERED = 0
"""Not a format. A node names it as its oldest one to say that its cluster has data of the first release,
which wrote format 1 without a number, and that the upgrade is not finalized. A new cluster has format 1 too
until its leader chooses one, but only a new cluster may leave it without `comity upgrade finalize`."""
FIRST = 1
WITH_ELEMENTS = 3
WITH_SHARDS = 4
WITH_TRANSACTIONS = 5
WITH_REVISIONS = 6
WITH_ENGINES = 7
WITH_ENTRY_FORMATS = 8

ONCE_FINAL = "requires `comity upgrade finalize`; run it once every node runs this version of comity"
"""Said of what came with a format that is not in force."""


class Formats(NamedTuple):
    """The formats that a node reads, from the oldest to the newest."""

    oldest: int
    newest: int

    def __str__(self) -> str:
        oldest = max(self.oldest, FIRST)
        return f"formats {oldest} to {self.newest}" if self.newest > oldest else f"format {self.newest}"

    def include(self, number: int) -> bool:
        """Whether a node that reads these can read what is written in that one."""
        return self.oldest <= number <= self.newest

    def objection(self, number: int, what: str, reader: str = "this version of comity") -> str:
        """Why a reader of these cannot read what has that one, and what to do about it; "" where it can."""
        if self.include(number):
            return ""
        needed = "a newer version" if number > self.newest else "an intermediate version"
        return f"{what} has format {number}, and {reader} reads {self}; start {needed} of comity"


READ = Formats(FIRST, 8)
"""What this version of comity reads."""

UNTOLD = Formats(FIRST, FIRST)
"""What a node reads that does not tell: it is older than format 2."""
