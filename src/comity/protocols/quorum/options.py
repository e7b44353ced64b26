"""Options of a quorum keyspace."""

from comity.protocols.quorum.arithmetic import LAST_WRITER_WINS, SIBLINGS
from comity.replica.options import Options
from comity.units import MIB, MILLISECOND_NS, MINUTE_NS, SECOND_NS


class QuorumOptions(Options, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of one quorum keyspace, identical on every node. Durations are in nanoseconds.

    Raises `ValueError`, naming the option, for an invalid value or combination.
    """

    n: int = 0
    """Replicas per key; 0 for all nodes of the view."""
    r: int = 0
    """Read quorum; 0 for a majority. Capped at the number of replicas if the view has fewer than
    `n` nodes.
    """
    w: int = 0
    """Write quorum; 0 for a majority. Capped like `r`."""
    sloppy: bool = False
    """Whether the next node in the preference list substitutes for an unresponsive replica (Dynamo 4.6)."""
    conflicts: str = LAST_WRITER_WINS
    """Conflict policy: "last-writer-wins", or "siblings" to keep concurrent writes as multiple values."""
    max_siblings: int = 16
    """Maximum siblings per key. Beyond it the oldest are dropped."""
    max_pending: int = 10_000
    """Maximum operations that a node coordinates at once. More are rejected as overloaded."""
    retry_ns: int = 200 * MILLISECOND_NS
    """Retransmission timeout for unanswered requests."""
    read_repair: bool = True
    """Whether a read sends the newest copy to the stale replicas that it finds."""
    max_repairs: int = 1024
    """Maximum finished reads that are remembered so that late responses can trigger read repair."""
    heartbeat_ns: int = 500 * MILLISECOND_NS
    """Interval between pings to suspected peers, and between handoff attempts."""
    hint_entries: int = 100_000
    """Maximum number of hints stored on a node."""
    hint_bytes: int = 64 * MIB
    """Limit on the total size of a node's hints. An update to an existing hint may exceed it."""
    hint_expiry_ns: int = 30 * MINUTE_NS
    """Age at which an undelivered hint is dropped."""
    handoff_batch: int = 128
    """Limit on handoffs in flight. It applies per peer when sending hints, and to all peers together when
    sending keys that a view change assigned to other nodes.
    """
    anti_entropy_ns: int = 10 * SECOND_NS
    """Interval between anti-entropy rounds, plus up to 25% of jitter. Each round is with one peer."""
    settle_ns: int = 20 * MILLISECOND_NS
    """Interval between anti-entropy rounds while rebalancing after a view change."""
    round_attempts: int = 5
    """Transmissions of an unanswered anti-entropy request before its round is aborted."""
    merkle_depth: int = 10
    """Depth of the Merkle trees, which have 2**merkle_depth leaves."""
    compare_nodes: int = 256
    """Maximum Merkle hashes per message."""
    sync_keys: int = 256
    """Maximum keys per anti-entropy message."""
    sync_bytes: int = 1 * MIB
    """Size limit for the copies in one message, and for handoffs in flight. The last copy may exceed it."""
    build_keys: int = 1000
    """Keys hashed per step while rebuilding the Merkle trees after a restart or view change."""
    tombstone_grace_ns: int = 60 * MINUTE_NS
    """Minimum lifetime of a tombstone, counted from its timestamp. It must exceed message delay, clock skew
    and the lifetime of hints.
    """
    collect_ns: int = 10 * SECOND_NS
    """Interval between tombstone collection passes. It is shortened while there is a backlog."""
    collect_keys: int = 1000
    """Tombstones examined per collection pass."""

    def __post_init__(self) -> None:
        self.check("quorum", ("n", "r", "w"))
        if self.conflicts not in {LAST_WRITER_WINS, SIBLINGS}:
            raise ValueError(
                f"quorum option conflicts must be {LAST_WRITER_WINS} or {SIBLINGS}, not {self.conflicts!r}"
            )
        for name in ("r", "w"):
            if 0 < self.n < getattr(self, name):
                raise ValueError(
                    f"quorum option {name} ({getattr(self, name)}) is more than the n ({self.n}) nodes that "
                    f"hold a key: lower {name} or raise n"
                )
        if self.merkle_depth > 20:
            raise ValueError(f"quorum option merkle_depth must be 1 to 20, not {self.merkle_depth}")
        if self.compare_nodes < 16:
            raise ValueError(f"quorum option compare_nodes must be 16 or more, not {self.compare_nodes}")
        if self.hint_expiry_ns > self.tombstone_grace_ns:
            raise ValueError(
                f"quorum option hint_expiry_ns ({self.hint_expiry_ns}) must be at most tombstone_grace_ns "
                f"({self.tombstone_grace_ns}): a hint that outlives a tombstone can restore a deleted key"
            )
        if self.retry_ns > self.tombstone_grace_ns:
            raise ValueError(
                f"quorum option retry_ns ({self.retry_ns}) must be at most tombstone_grace_ns "
                f"({self.tombstone_grace_ns})"
            )
