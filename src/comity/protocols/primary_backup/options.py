"""Per-keyspace options of primary-backup replication."""

from comity.replica.logged import MILLISECOND_NS, LogOptions

SYNC = "sync"
ASYNC = "async"
BEST = "best"
"""The `loss_counts` value that applies the loss limits to the most up-to-date backup."""
EVERY = "every"
"""The `loss_counts` value that applies the loss limits to all backups."""
CONFIRM = "confirm"
"""The `reads` value that validates reads with a heartbeat round."""
LEASE = "lease"


class PrimaryBackupOptions(LogOptions, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of a primary-backup group, in addition to `LogOptions`. Durations are in nanoseconds."""

    mode: str = SYNC
    """When an entry commits: with "sync" once it is durable on all replicas, with "async" on the primary."""
    loss_entries: int = 0
    """Async only: the number of unreplicated entries at which proposals are rejected; 0 for no limit."""
    loss_bytes: int = 0
    """Async only: the limit on the payload bytes of unreplicated entries; 0 for no limit."""
    loss_counts: str = EVERY
    """The backups to which the loss limits apply. With "every" they hold whichever is promoted, but a dead
    backup blocks writes until it is removed. With "best" they hold only if the best one is promoted.
    """
    reads: str = CONFIRM
    """Sync only: how the primary validates reads. "confirm" uses a heartbeat round with every member, and
    "lease" skips it under a valid lease. Leases are safe only while clock drift is within `clock_drift_ppm`.
    """
    lease_ns: int = 500 * MILLISECOND_NS
    """With lease reads: how long a backup that acknowledged a heartbeat commits nothing without
    that primary.
    """
    clock_drift_ppm: int = 10_000
    """The largest clock rate error that lease reads tolerate, in parts per million."""
    read_expiry_ns: int = 1000 * MILLISECOND_NS
    """The minimum timeout of a backup's ReadIndex. It grows to twice the latest response time."""
    silent_ns: int = 1000 * MILLISECOND_NS
    """The silence after which a replica gets no retransmissions and no longer holds back compaction. A
    member's report of a newer epoch also suspends the primary for this long.
    """
    eager_commit: bool = True
    """Whether to notify all replicas of a commit in the same turn. If false, replicas without waiting clients
    are notified by the next Append, or within `commit_notify_ns`.
    """
    commit_notify_ns: int = 2 * MILLISECOND_NS
    """Without `eager_commit`, the longest delay before replicas are notified of a commit."""
    join_lag_entries: int = 100
    """The lag, in log entries, within which a joining replica starts to count as a backup. Sync commits then
    wait for it, so that it catches up under load. In async mode it counts toward the loss limits.
    """

    def __post_init__(self) -> None:
        name = "primary-backup"
        if self.mode not in {SYNC, ASYNC}:
            raise ValueError(f"{name} option mode must be 'sync' or 'async', not {self.mode!r}")
        if self.loss_counts not in {BEST, EVERY}:
            raise ValueError(f"{name} option loss_counts must be 'best' or 'every', not {self.loss_counts!r}")
        if self.reads not in {CONFIRM, LEASE}:
            raise ValueError(f"{name} option reads must be 'confirm' or 'lease', not {self.reads!r}")
        self.check(name, frozenset({"loss_entries", "loss_bytes", "clock_drift_ppm", "join_lag_entries"}))
        self.at_least(name, "lease_ns", "heartbeat_ns", factor=2)
        self.at_least(name, "silent_ns", "heartbeat_ns", factor=2)
        self.at_least(name, "read_expiry_ns", "retry_ns")
        if self.clock_drift_ppm >= 500_000:
            raise ValueError(
                f"{name} option clock_drift_ppm must be below 500000, not {self.clock_drift_ppm}"
            )
        if self.mode == SYNC and (self.loss_entries or self.loss_bytes):
            raise ValueError(
                f"{name} options loss_entries and loss_bytes need mode 'async': mode 'sync' never loses "
                "acknowledged writes"
            )
        if self.mode == ASYNC and self.reads == LEASE:
            raise ValueError(
                f"{name} option reads 'lease' needs mode 'sync': an async primary serves reads without a "
                "lease"
            )

    @property
    def sync(self) -> bool:
        """Whether commitment waits for the backups."""
        return self.mode == SYNC

    @property
    def lease_duration_ns(self) -> int:
        """The length of the primary's lease, counted from sending a round that the backups acknowledged.

        This is `lease_ns` shortened for the worst allowed drift: a fast backup and a slow primary.
        """
        drift_ppm = self.clock_drift_ppm
        return self.lease_ns * (1_000_000 - drift_ppm) // (1_000_000 + drift_ppm)
