"""Options of a gossip keyspace."""

from comity.replica.options import Options
from comity.units import KIB, MIB, MILLISECOND_NS


class GossipOptions(Options, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of one gossip keyspace, identical on every member. Durations are in nanoseconds.

    Raises `ValueError`, naming the option, for an invalid value or combination.
    """

    round_ns: int = 100 * MILLISECOND_NS
    """Interval between anti-entropy rounds while replicas differ."""
    idle_ns: int = 1000 * MILLISECOND_NS
    """Interval between anti-entropy rounds while all replicas are known to be in sync."""
    fanout: int = 3
    """Number of peers pulled from in each round."""
    retry_ns: int = 30 * MILLISECOND_NS
    """How long an out-of-order batch waits before its missing dependencies are requested."""
    alone_ns: int = 2000 * MILLISECOND_NS
    """How long all replicas must lack a complete state before one of them serves the keys that it has."""
    max_message_bytes: int = 512 * KIB
    """Size limit for the deltas or state chunk in one message. A single larger item is still sent."""
    max_unheard_bytes: int = 4 * MIB
    """Maximum data pushed to a peer since its last message. Beyond it, the peer has to pull."""
    max_batch_bytes: int = 16 * MIB
    """Maximum size of one turn's writes. Further writes are rejected as overloaded."""
    max_buffer_bytes: int = 32 * MIB
    """Maximum size of buffered out-of-order batches. Further ones are dropped and requested again."""
    max_log_bytes: int = 16 * MIB
    """Maximum size of each origin's delta log; four times this while a state transfer is being sent. A
    member that falls further behind needs the full state.
    """
    max_waiting: int = 10_000
    """Maximum operations waiting for the replica to catch up with their sessions."""
    max_unanswered: int = 100_000
    """Maximum operations waiting for fsync."""
    collect_keys: int = 256
    """Keys whose tombstones are collected per turn. During a backlog, each new tombstone adds two."""
    scan_keys: int = 1000
    """Records scanned for tombstones per round after a restart."""
    max_drift_ns: int = 60_000 * MILLISECOND_NS
    """A peer's timestamp that is further ahead than this does not advance the local clock."""

    def __post_init__(self) -> None:
        self.check("gossip")
        for larger, smaller, why in (
            ("idle_ns", "round_ns", "an idle replica must not gossip more often than a busy one"),
            ("round_ns", "retry_ns", "a retry must happen before the next round"),
            ("max_buffer_bytes", "max_message_bytes", "a message must fit into the buffer"),
            (
                "max_log_bytes",
                "max_message_bytes",
                "a log shorter than a message would always need full state",
            ),
        ):
            self.at_least("gossip", larger, smaller, why=why)
