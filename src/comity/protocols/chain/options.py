"""Per-keyspace options of chain replication."""

from comity.replica.logged import MILLISECOND_NS, LogOptions

MILLION = 1_000_000

LEASE = "lease"
"""The value of the `reads` option that validates the view with leases."""
CONFIRM = "confirm"
"""The value of the `reads` option that validates the view by querying the peers."""


class ChainOptions(LogOptions, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of a chain, in addition to `LogOptions`. Durations are in nanoseconds."""

    reads: str = CONFIRM
    """How a replica verifies its view before a read: "confirm" queries all its peers once per batch of reads,
    and "lease" skips that under a valid lease. Leases are safe only while clock drift is within
    `clock_drift_ppm`.
    """
    lease_ns: int = 600 * MILLISECOND_NS
    """The lease duration. After a node is removed, commits may wait this long plus a drift margin."""
    clock_drift_ppm: int = 25_000
    """The maximum clock drift that leases tolerate, in parts per million."""
    silent_ns: int = 1000 * MILLISECOND_NS
    """The silence after which a node gets no retransmissions, only heartbeats."""
    read_timeout_ns: int = 1000 * MILLISECOND_NS
    """The timeout after which unconfirmed reads are rejected."""
    max_waiting_reads: int = 100_000
    """The limit on waiting reads, above which reads are rejected as overloaded."""

    def __post_init__(self) -> None:
        if self.reads not in {LEASE, CONFIRM}:
            raise ValueError(f'chain option reads must be "lease" or "confirm", not {self.reads!r}')
        self.check("chain", frozenset({"clock_drift_ppm"}))
        if self.clock_drift_ppm > MILLION // 2:
            raise ValueError(
                f"chain option clock_drift_ppm must be in [0, {MILLION // 2}], not {self.clock_drift_ppm}"
            )
        self.at_least("chain", "lease_ns", "heartbeat_ns", factor=3)
        self.at_least("chain", "silent_ns", "heartbeat_ns", factor=2)

    @property
    def lease_wait_ns(self) -> int:
        """How long a grantor must wait for a lease to expire, by its own clock; 0 without leases.

        A slow holder's `lease_ns` takes lease_ns / (1 - drift) of real time, and a fast grantor measures (1 +
        drift) times that.
        """
        if self.reads != LEASE:
            return 0
        return -(-self.lease_ns * (MILLION + self.clock_drift_ppm) // (MILLION - self.clock_drift_ppm))
