"""Per-keyspace options of CASPaxos."""

from comity.protocols.paxos.messages import MAX_KEYS
from comity.replica.options import Options
from comity.units import MIB, MILLISECOND_NS

BACKOFF_ROUNDS = 4
"""The maximum backoff, in quorum round trips, on a slow network. A competing write needs two."""


class PaxosOptions(Options, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of a CASPaxos keyspace, identical on all replicas. Durations are in nanoseconds.

    Invalid values raise a `ValueError` that names the option.
    """

    retry_ns: int = 100 * MILLISECOND_NS
    """The minimum retransmission timeout. It grows with the measured quorum RTT, and doubles per retry."""
    retry_max_ns: int = 1_600 * MILLISECOND_NS
    """The maximum retransmission timeout."""
    backoff_ns: int = 4 * MILLISECOND_NS
    """The initial upper bound of the random backoff after a conflict. With consecutive conflicts it doubles,
    and is at least the quorum RTT.
    """
    backoff_max_ns: int = 128 * MILLISECOND_NS
    """The maximum backoff. On a slow network it grows to four RTTs, up to `retry_max_ns`."""
    max_waiting: int = 10_000
    """The limit on pending operations per replica, above which they are rejected as overloaded."""
    max_round_operations: int = 256
    """The maximum number of operations on one key that are batched into a round."""
    max_round_bytes: int = 8 * MIB
    """The limit on reply bytes per round. Further operations wait for the next round."""
    max_tries: int = 64
    """The number of a key's proposals with unknown outcome at which its retried operations are reported as
    indeterminate.
    """
    max_cached: int = 65_536
    """The number of keys in the caches of promises and of chosen ballots."""
    max_message_bytes: int = 1 * MIB
    """The maximum size of a message, unless a single item is larger."""
    max_message_items: int = 4_096
    """The maximum number of items in a message."""
    learn_ns: int = 2 * MILLISECOND_NS
    """The delay for batching notices of chosen ballots to the acceptors."""
    reserve_ballots: int = 1 << 20
    """The number of ballots reserved by one durable write."""
    collect_ns: int = 1_000 * MILLISECOND_NS
    """The delay before a tombstone is collected, and the minimum delay before another attempt."""
    collect_window: int = 64
    """The number of tombstones collected concurrently at first. It grows while collections succeed."""
    max_tombstones: int = 50_000
    """The maximum number of tombstones queued for collection. A sweep finds the others later."""
    sweep_ns: int = 1_000 * MILLISECOND_NS
    """The interval between the steps of a sweep for tombstones."""
    sweep_keys: int = 256
    """The number of keys examined per sweep step."""
    move_window: int = 2048
    """The maximum number of keys migrated concurrently after a view change, while round trips stay short."""
    move_bytes: int = 8 * MIB
    """The limit on the total size of the values migrated concurrently, unless a single one is larger."""

    def __post_init__(self) -> None:
        self.check("paxos")
        self.at_least("paxos", "retry_max_ns", "retry_ns")
        self.at_least("paxos", "backoff_max_ns", "backoff_ns")
        self.at_least("paxos", "max_waiting", "max_round_operations")
        self.at_least("paxos", "max_tombstones", "collect_window")
        if self.max_message_items > MAX_KEYS:
            raise ValueError(
                f"paxos option max_message_items must be {MAX_KEYS} or less, not {self.max_message_items}"
            )
        if self.reserve_ballots < 16:
            raise ValueError(f"paxos option reserve_ballots must be 16 or more, not {self.reserve_ballots}")
