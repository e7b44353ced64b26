"""The cluster format version: one number that covers the log, stored state, snapshots and messages.

`README.md` describes today's format, and the old bytes that are still read.

A node reads several formats and writes one: the one that is active in the metadata group. The cluster
advances when an upgrade is finalized (`comity.node.control.cluster_version`). The format is recorded once per
WAL segment and in the meta record of a state or snapshot, and peers exchange their supported range in the
handshake. So messages and most records need no version of their own. Log entries have one from format 8 on.

A new format gets the next number in `SUPPORTED`. Each behaviour that it changes gets its own `WITH_` constant
here; `comity.store.old_formats` has those up to the floor. Fields may be appended to a message or record
without a new format, provided that nodes that do not know them can ignore them. A speculative run never
commits in a log entry of an older format than its own (`comity.store.scripts.effects`), so a changed command
needs nothing but its constant.
"""

from typing import NamedTuple

from comity.formats import phrases

FLOOR = 17
"""The oldest format in which a node runs: that of the previous release. `make release` raises it.

Older data is raised when it is opened. Only replayed log entries, stored bytes and Byzantine keyspaces have
older formats.
"""
FIRST = 1
"""The initial format."""

WITH_GUARDED_STORES = 18
"""etcd's stores are reserved, have a quota, and keep their revisions short."""

REQUIRES_FINALIZE = phrases.REQUIRES_FINALIZE
"""The error text for a feature whose format is not active yet."""


def is_too_old(number: int) -> bool:
    """Return whether data of this format must be raised before a node runs on it. 0 stands for no data."""
    return 0 < number < FLOOR


def stopped_gateway_advice(node: int) -> str:
    """Return what to do about a member without a vote that keeps an upgrade from being finalized."""
    return (
        f"node {node} is unreachable; it is a gateway or learner, and must support the new format too: start "
        f"it with the new version, or run `comity member remove {node}` and add it later with a new ID"
    )


class Formats(NamedTuple):
    """The inclusive range of cluster formats that a node can read."""

    oldest: int
    newest: int

    def __str__(self) -> str:
        oldest = max(self.oldest, FIRST)
        return f"formats {oldest} to {self.newest}" if self.newest > oldest else f"format {self.newest}"

    def include(self, number: int) -> bool:
        """Return True if format `number` is in this range."""
        return self.oldest <= number <= self.newest

    def unsupported_reason(self, number: int, what: str, reader: str = "this version of comity") -> str:
        """Return why `reader` cannot read `what` in format `number` and how to fix that, or "" if it can."""
        if self.include(number):
            return ""
        needed = "a newer version" if number > self.newest else "an intermediate version"
        return f"{what} has format {number}, and {reader} reads {self}; start {needed} of comity"


SUPPORTED = Formats(FIRST, 18)
"""The formats of the stored data that this version of comity can read."""

RUNNABLE = Formats(FLOOR, SUPPORTED.newest)
"""The formats in which a node of this version can run."""

UNANNOUNCED_FORMATS = Formats(FIRST, FIRST)
"""The formats assumed for a peer that announces none, because it predates format 2."""
