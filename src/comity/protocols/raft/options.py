"""Per-keyspace options of Raft."""

from comity.replica.logged import MILLISECOND_NS, LogOptions


class RaftOptions(LogOptions, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of a Raft group, in addition to `LogOptions`. Durations are in nanoseconds."""

    election_ns: int = 500 * MILLISECOND_NS
    """The minimum election timeout; each is drawn between this and `election_max_ns` (paper 5.2). A follower
    also refuses votes for this long after hearing from its leader (thesis 4.2.3).
    """
    election_max_ns: int = 1000 * MILLISECOND_NS
    """The maximum election timeout."""
    campaign_ns: int = 50 * MILLISECOND_NS
    """The initial minimum delay before a failed election is retried. It doubles per attempt, up to
    `election_ns`, and the actual delay is random between it and twice as much.
    """
    bootstrap_ns: int = 20 * MILLISECOND_NS
    """The delay before the lowest-numbered voter of a new group campaigns."""
    hint_min_ns: int = 10 * MILLISECOND_NS
    """The minimum delay before a follower campaigns after a hint that the leader's process has exited. The
    maximum is `hint_max_ns`. With `lease_reads`, such hints start no early campaign.
    """
    hint_max_ns: int = 60 * MILLISECOND_NS
    """The maximum delay before a follower campaigns after a hint that the leader has exited."""
    eager_commit: bool = True
    """Whether to notify all followers of a commit in the same event-loop iteration. If false, followers
    without waiting clients are notified by the next Append, or within `commit_notify_ns`.
    """
    commit_notify_ns: int = 2 * MILLISECOND_NS
    """Without `eager_commit`, the longest delay before followers are notified of a commit."""
    pre_vote: bool = True
    """Whether to run a pre-vote before each election (thesis 9.6)."""
    check_quorum: bool = True
    """Whether a leader steps down after twice `election_max_ns` without a quorum (CheckQuorum, thesis 6.2).
    It waits longer after a pause of its process, and while nodes may be busy with a very large request.
    """
    quiet_ns: int = 1000 * MILLISECOND_NS
    """The idle time after which a group quiesces, stopping its heartbeats and timers; 0 for never. Requires
    `pre_vote` and `check_quorum`. The metadata group never quiesces.
    """
    lease_reads: bool = False
    """Whether a leader with a valid lease serves reads without a heartbeat round (thesis 6.4.1). Safe only
    while every clock's rate is within a fraction `clock_drift` of real time.
    """
    clock_drift: float = 0.01
    """The largest assumed error of a clock's rate, as a fraction. Only `lease_reads` depends on it."""
    promote_lag: int = 1000
    """The maximum number of entries by which a learner may lag when it is promoted."""

    def __post_init__(self) -> None:
        self.check("raft", frozenset({"promote_lag", "quiet_ns"}))
        self.at_least("raft", "election_ns", "heartbeat_ns", factor=2)
        self.at_least("raft", "election_max_ns", "election_ns")
        self.at_least("raft", "election_ns", "campaign_ns")
        self.at_least("raft", "hint_max_ns", "hint_min_ns")
        if self.lease_reads and not self.check_quorum:
            raise ValueError("raft option lease_reads needs check_quorum")
        if not 0 <= self.clock_drift < 0.5:
            raise ValueError(f"raft option clock_drift must be in [0, 0.5), not {self.clock_drift}")

    @property
    def lease_duration_ns(self) -> int:
        """The length of a read lease, counted from sending a heartbeat round that a quorum confirmed.

        Followers refuse votes for `election_ns`. This shortens that time for the worst allowed drift: a fast
        follower clock and a slow leader clock (thesis 6.4.1).
        """
        return int(self.election_ns * (1 - self.clock_drift) / (1 + self.clock_drift))
