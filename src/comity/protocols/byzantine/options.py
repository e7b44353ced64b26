"""The options of a Byzantine keyspace, which its charter fixes for all replicas."""

import msgspec

from comity.units import MIB, MILLISECOND_NS


class ByzantineOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Tendermint's timeouts and size limits. The timeouts affect liveness only, never safety."""

    propose_ns: int = 200 * MILLISECOND_NS
    """The proposal timeout in the first round. Each later round adds half of it."""
    vote_ns: int = 30 * MILLISECOND_NS
    """The timeout for further votes after a quorum has voted without agreeing. Each round adds half of it."""
    retry_ns: int = 100 * MILLISECOND_NS
    """The retransmission interval."""
    idle_ns: int = 1000 * MILLISECOND_NS
    """The interval at which an idle replica broadcasts its status."""
    ahead_ms: int = 1000
    """How far a block's timestamp, which drives key expiry, may be ahead of a voter's clock."""
    block_bytes: int = 4 * MIB
    """The maximum total size of the requests in a block, and therefore of a command."""
    keep_log_bytes: int = 1 * MIB
    """The size of the log tail that compaction keeps for lagging replicas."""
    max_log_bytes: int = 64 * MIB
    """The maximum log size kept for a replica that is receiving a state transfer."""
    chunk_bytes: int = 256 << 10
    """The size of a batch of state or decisions sent to a lagging replica."""

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            minimum = MILLISECOND_NS if name.endswith("_ns") else 1024 if name.endswith("_bytes") else 1
            if not minimum <= getattr(self, name) <= 1 << 48:
                raise ValueError(f"{name} is {getattr(self, name)}; it must be {minimum} to {1 << 48}")
        if not 2 * MIB <= self.block_bytes <= 7 * MIB or self.chunk_bytes > self.block_bytes:
            raise ValueError("block_bytes must be 2 to 7 MiB, and chunk_bytes must not exceed it")
