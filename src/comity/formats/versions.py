"""The cluster format version: one number that covers the log, stored state, snapshots and messages.

`README.md` says what each format changed.

A node reads several formats and writes one: the one that is active in the metadata group. The cluster
advances when an upgrade is finalized (`comity.node.control.cluster_version`). The format is recorded once per
WAL segment and in the meta record of a state or snapshot, and peers exchange their supported range in the
handshake. So messages and most records need no version of their own. Log entries have one from format 8 on.

A new format gets a row there and the next number in `SUPPORTED`. Each behaviour that it changes gets its own
`WITH_` constant. Fields may be appended to a message or record without a new format, provided that nodes that
do not know them can ignore them. A speculative run never commits in a log entry of an older format than its
own (`comity.store.scripts.effects`), so a changed command needs nothing but its constant.
"""

from typing import NamedTuple

from comity.formats import phrases

FLOOR = 16
"""The oldest format in which a node runs: that of the previous release. `make release` raises it.

Older data is raised when it is opened. Only replayed log entries, stored bytes and Byzantine keyspaces have
older formats.
"""
FIRST = 1
"""The initial format."""

# Each is the first format that has its feature. `comity.store.old_formats` has those up to the floor.
WITH_FORMATION = 17
WITH_CONFIRMED_CHAIN_READS = 17
WITH_SHORT_DEADLINES = 17
WITH_ENCRYPTED_CLUSTER_KEY = 17
WITH_BIT_LIMIT_ERROR = 17
WITH_ABORTING_LIMITS = 17
WITH_IDLE_TIME_ERROR = 17
WITH_CLUSTER_PAUSE = 17
WITH_PARTIAL_NOTIFICATIONS = 17
WITH_WRITE_RATES = 17
WITH_SHARED_RECEIPTS = 17
WITH_REPORTED_EVENTS = 17
WITH_ACKNOWLEDGED_MESSAGES = 17
WITH_REVOCABLE_VOTES = 17
WITH_SEARCH_SNAPSHOTS = 17
WITH_TEMPORARY_DOCUMENTS = 17
WITH_OVERSIZED_DOCUMENTS = 17
WITH_POSTINGS = 17
WITH_SPARED_KEYSPACES = 17
WITH_REVISIONED_MAPS = 17
WITH_FLUSH_RECEIPTS = 17
WITH_LEASE_TTLS = 17
WITH_CURSOR_ORDERS = 17
WITH_REPORTED_KEY_COUNTS = 17
WITH_VALIDATED_COUNTS = 17
WITH_STRICT_RANGE_OPTIONS = 17
WITH_ID_GAPS = 17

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
