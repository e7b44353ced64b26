"""Gossip replication: delta-state CRDTs with causal delivery. Every replica accepts writes, even when
partitioned.
"""

from comity.protocols.gossip.core import GossipCore
from comity.protocols.gossip.guarantees import promise
from comity.protocols.gossip.messages import CODEC, keys_in
from comity.protocols.gossip.options import GossipOptions
from comity.protocols.gossip.vectors import joined_tokens
from comity.replica import KeyedProtocol

__all__ = ["PROTOCOL", "GossipCore", "GossipOptions"]

PROTOCOL = KeyedProtocol(
    name="gossip",
    summary="asynchronous multi-primary replication with CRDTs and causal delivery",
    options=GossipOptions,
    codec=CODEC,
    keys_in=keys_in,
    semantics="lattice",
    build=GossipCore,
    promise=promise,
    is_durable=GossipCore.is_durable,
    join_tokens=joined_tokens,
)
