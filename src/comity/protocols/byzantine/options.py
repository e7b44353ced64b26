"""What the charter of a Byzantine keyspace may choose. All replicas go by the same."""

from __future__ import annotations

import msgspec

MILLISECOND_NS = 1_000_000
MIB = 1 << 20


class ByzantineOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """No time here decides what is agreed on, only how soon."""

    propose_ns: int = 200 * MILLISECOND_NS
    """So long the first round waits for its proposal, and each later one for half as long more."""
    vote_ns: int = 30 * MILLISECOND_NS
    """The same for further votes, once a quorum has voted and does not agree."""
    retry_ns: int = 100 * MILLISECOND_NS
    """What has led to nothing for so long is sent again."""
    idle_ns: int = 1000 * MILLISECOND_NS
    """So often a replica that has nothing to do says how far it is."""
    ahead_ms: int = 1000
    """The time of a block, by which keys expire, may be so far ahead of the clock of who votes for it."""
    block_bytes: int = 4 * MIB
    """Of the requests in one block, and so of the longest command."""
    keep_log_bytes: int = 1 * MIB
    """So much of the log is kept for replicas that are behind, though the state has it."""
    max_log_bytes: int = 64 * MIB
    """And so much for one that is being sent the state."""
    chunk_bytes: int = 256 << 10
    """Of state, or of the log, that such a replica is sent at a time."""

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            least = MILLISECOND_NS if name.endswith("_ns") else 1024 if name.endswith("_bytes") else 1
            if not least <= getattr(self, name) <= 1 << 48:
                raise ValueError(f"{name} is {getattr(self, name)}; it must be {least} to {1 << 48}")
        if not 2 * MIB <= self.block_bytes <= 7 * MIB or self.chunk_bytes > self.block_bytes:
            raise ValueError("block_bytes must be 2 to 7 MiB, and chunk_bytes must not exceed it")
