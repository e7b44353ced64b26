"""What a keyspace may choose about its primary and backups."""

from __future__ import annotations

from comity.replica.logged import MILLISECOND_NS, LogOptions

SYNC = "sync"
ASYNC = "async"
BEST = "best"
EVERY = "every"
CONFIRM = "confirm"
LEASE = "lease"


class PrimaryBackupOptions(LogOptions, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of one group, beside those of every log. Durations are nanoseconds."""

    mode: str = SYNC
    """"sync": an entry is committed once the primary and every backup have it on disk; "async": once the
    primary has."""
    loss_entries: int = 0
    """With async, what may be lost when the primary fails and a backup takes over: while it lacks so much,
    proposals are refused. 0: no bound."""
    loss_bytes: int = 0
    loss_counts: str = EVERY
    """Whom the bound is about. "every": each backup, so whichever is promoted; one that is down stops
    writes once it lacks so much, until the next view leaves it out. "best": the best backup, for a control
    group that promotes it whatever happens (see README)."""
    reads: str = CONFIRM
    """"confirm": the primary answers reads after a round in which every member confirmed the epoch;
    "lease": without one while its lease lasts. Safe only while every clock's rate stays within
    `clock_drift_ppm` (parts per million) of real time."""
    lease_ns: int = 500 * MILLISECOND_NS
    """For how long a member that confirmed will let nothing be committed without the primary."""
    clock_drift_ppm: int = 10_000
    read_expiry_ns: int = 1000 * MILLISECOND_NS
    """A backup refuses the reads that its primary has not answered for so long, or for twice the time that
    the last answer took."""
    silent_ns: int = 1000 * MILLISECOND_NS
    """To a replica that was not heard of for so long only heartbeats are sent, and no log is kept for it."""
    eager_commit: bool = True
    """Tell every replica of a commit in the same turn; otherwise only those whose clients wait for one,
    and the others within `commit_notify_ns`, unless an Append carries it first."""
    commit_notify_ns: int = 2 * MILLISECOND_NS
    join_lag_entries: int = 100
    """A joining replica that lacks no more counts from then on, so that it surely gets level."""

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
        """How long after sending a round that a member answered it keeps its promise: by the fastest clock
        the declared bound allows it and the slowest it allows the primary."""
        drift_ppm = self.clock_drift_ppm
        return self.lease_ns * (1_000_000 - drift_ppm) // (1_000_000 + drift_ppm)
