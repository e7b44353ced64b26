"""Per-keyspace options shared by the log-based protocols."""

from collections.abc import Collection

from comity.replica.options import Options
from comity.units import KIB, MIB, MILLISECOND_NS


class LogOptions(Options, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The log options of a group, identical on all its members. Durations are in nanoseconds.

    Invalid values raise a `ValueError` that names the option.
    """

    heartbeat_ns: int = 100 * MILLISECOND_NS
    """The heartbeat interval. Heartbeats are aligned to multiples of it."""
    max_append_bytes: int = 512 * KIB
    """The maximum size of the entries in one Append, unless a single entry is larger."""
    max_inflight_bytes: int = 8 * MIB
    """The limit on unacknowledged Append bytes per follower."""
    max_inflight_messages: int = 64
    """The limit on unacknowledged Append messages per follower."""
    max_uncommitted_bytes: int = 64 * MIB
    """The limit on uncommitted bytes, above which proposals are rejected as overloaded."""
    keep_log_bytes: int = 1 * MIB
    """The size of the log tail that compaction keeps for slightly lagging replicas."""
    max_log_bytes: int = 64 * MIB
    """The maximum log size that compaction keeps for live followers that still need the entries."""
    retry_ns: int = 200 * MILLISECOND_NS
    """The retransmission timeout of an Append or ReadIndex."""
    snapshot_retry_ns: int = 500 * MILLISECOND_NS
    """The retransmission timeout of a snapshot chunk. It backs off to eight times this value."""

    def check(self, owner: str, may_be_zero: Collection[str] = ()) -> None:
        """Validate the shared options as well as the integers."""
        super().check(owner, may_be_zero)
        self.at_least(owner, "max_inflight_bytes", "max_append_bytes")
        self.at_least(owner, "max_log_bytes", "keep_log_bytes")
