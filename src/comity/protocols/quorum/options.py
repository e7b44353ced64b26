"""What a keyspace may choose about its quorums."""

from __future__ import annotations

import msgspec

from comity.protocols.quorum.arithmetic import LAST_WRITER_WINS, SIBLINGS

MILLISECOND_NS = 1_000_000
SECOND_NS = 1000 * MILLISECOND_NS
MINUTE_NS = 60 * SECOND_NS
KIB = 1024
MIB = 1024 * KIB


class QuorumOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of one quorum keyspace; the same on every node. Durations are nanoseconds.

    Raises `ValueError` with the option's name where a value or a combination makes no sense.
    """

    n: int = 0
    """How many nodes hold a key, 0 for all of the view."""
    r: int = 0
    """How many of them answer a read, 0 for a majority. Where a view has fewer nodes than `n` they count for
    what there is."""
    w: int = 0
    """How many of them acknowledge a write, 0 for a majority."""
    sloppy: bool = False
    """While a node of a key's list does not answer, the next one beyond it stands in (Dynamo 4.6)."""
    conflicts: str = LAST_WRITER_WINS
    """"last-writer-wins", or "siblings": concurrent writes are kept beside each other."""
    max_siblings: int = 16
    """Beyond it the oldest are dropped."""
    max_pending: int = 10_000
    """Operations this node coordinates at a time; more are refused as overloaded."""
    retry_ns: int = 200 * MILLISECOND_NS
    """What was not answered is sent again after this."""
    read_repair: bool = True
    """Whether stale replicas are sent the newest after a read."""
    max_repairs: int = 1024
    """Reads whose late answers are still looked at."""
    heartbeat_ns: int = 500 * MILLISECOND_NS
    """Between questions to a peer that is suspected or that hints are held for."""
    hint_entries: int = 100_000
    """How many writes a node holds for others at most."""
    hint_bytes: int = 64 * MIB
    """How many bytes they have at most."""
    hint_expiry_ns: int = 30 * MINUTE_NS
    """An older hint is dropped."""
    handoff_batch: int = 128
    """Hints, or keys that belong elsewhere, on their way to one peer."""
    anti_entropy_ns: int = 10 * SECOND_NS
    """Between rounds with one peer after the other."""
    settle_ns: int = 20 * MILLISECOND_NS
    """The same while a view moves."""
    round_attempts: int = 5
    """Unanswered messages before a round is given up."""
    merkle_depth: int = 10
    """A hash tree has 2**merkle_depth leaves."""
    compare_nodes: int = 256
    """Hashes in one message."""
    sync_keys: int = 256
    """Keys in one message of a round."""
    sync_bytes: int = 1 * MIB
    """Bytes of values in one message."""
    build_keys: int = 1000
    """Keys hashed at a time after a start or a change of view."""
    tombstone_grace_ns: int = 60 * MINUTE_NS
    """A removal is remembered at least so long. It bounds how late a message may come, how far clocks may be
    apart, and how long a hint may be held."""
    collect_ns: int = 10 * SECOND_NS
    """Between looks at what may be collected."""
    collect_keys: int = 1000
    """Tombstones looked at each time."""

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value = getattr(self, name)
            least = 0 if name in {"n", "r", "w"} else 1
            if type(value) is int and value < least:
                raise ValueError(f"quorum option {name} must be {least} or more, not {value}")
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
