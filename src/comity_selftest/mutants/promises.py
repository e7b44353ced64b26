"""Mutants that break a promise of EXPLAIN. The generated workload of their mode has to find them."""

from comity.node.groups.router import KeyRouter
from comity.protocols.gossip.core import GossipCore
from comity.protocols.quorum.coordinator import Coordinator
from comity.protocols.quorum.phases import PendingOperation
from comity.simulator.mutants.mutation import Mutant, always
from comity.store.crdt import elements
from comity.store.crdt.cell import visible
from comity.store.crdt.cell_change import Change

_increment = Change.increment
_is_informed = Coordinator.is_informed


def informed_if_writing(self: Coordinator, pending: PendingOperation) -> bool:
    """Let a delete take the word of a fallback node that does not know the key."""
    return pending.operation.writes or _is_informed(self, pending)


def increment_and_persist(self: Change, amount: int) -> None:
    """Record that a new counter has no TTL."""
    is_new = visible(self.entries, self.now_ms) is None
    _increment(self, amount)
    if is_new:
        self.expire(0)


MUTANTS = (
    Mutant(
        name="gossip-new-key-inherits-ttl",
        wrong="a new collection keeps a TTL that was set concurrently with the deletion of an earlier one",
        rule="a new key has no TTL",
        replacements=((elements, "_prepare_add", vars(elements)["_exists"]),),
        protocol="gossip",
        workload="generated",
    ),
    Mutant(
        name="gossip-first-increment-erases-ttl",
        wrong="the first INCR at a replica overrides a concurrent EXPIRE",
        rule="INCR does not change a TTL",
        replacements=((Change, "increment", increment_and_persist),),
        protocol="gossip",
        workload="generated",
    ),
    Mutant(
        name="gossip-stops-serving-for-resync",
        wrong="a replica gives up its state for a full resync, and stays dead if the source fails",
        rule="even a single replica stays available",
        replacements=(
            (GossipCore, "can_stage", always(False)),
            (GossipCore, "salvage_if_abandoned", always(None)),
        ),
        protocol="gossip",
        workload="generated",
    ),
    Mutant(
        name="quorum-sloppy-delete-skipped",
        wrong="a delete writes nothing if the nodes that answer do not know the key",
        rule="an acknowledged delete removes the key",
        replacements=(
            (Coordinator, "must_write_tombstone", always(False)),
            (Coordinator, "is_informed", informed_if_writing),
        ),
        protocol="quorum",
        workload="generated",
    ),
    Mutant(
        name="quorum-write-replaces-unread-sibling",
        wrong="a write takes the replica's causal context in place of its client's",
        rule="a write supersedes only the siblings that its connection has read",
        replacements=((Coordinator, "session_context", always(None)),),
        protocol="quorum",
        workload="generated",
    ),
    Mutant(
        name="paxos-token-of-unknown-shard-ignored",
        wrong="a node that has missed a migration serves a session that has seen the new shards",
        rule="read your writes (Terry 1994)",
        replacements=((KeyRouter, "is_behind", always(False)),),
        protocol="paxos",
        workload="generated",
    ),
)
