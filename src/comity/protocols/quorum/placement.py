"""Replica placement: a key's preference list (Dynamo 4.3), by rendezvous hashing.

Thaler and Ravishankar, "Using Name-Based Mappings to Increase Hit Rates", 1998: each node has a weight for
each key, and the n heaviest nodes replicate it. Adding or removing a node changes only the lists that contain
it. Sloppy quorums use the nodes after the first n as fallbacks.
"""

from collections.abc import Sequence

from xxhash import xxh3_64_intdigest

from comity.protocols.quorum.arithmetic import Quorums, override_error, quorum_promise, quorums_of
from comity.protocols.quorum.options import QuorumOptions
from comity.replica import EVENTUAL, LINEARIZABLE, REASON_INVALID, KeyOperation, NodeId, Refused, View

MAX_CACHED_KEYS = 50_000
MAX_CACHED_REJECTIONS = 256


def preference(key: bytes, nodes: Sequence[NodeId]) -> tuple[NodeId, ...]:
    """Return `nodes` in order of preference for `key`. The order of the input does not matter."""
    weighed = [(xxh3_64_intdigest(key, seed=node), node) for node in nodes]
    weighed.sort(reverse=True)
    return tuple(node for _, node in weighed)


class Placement:
    """Maps keys to their replicas under the current view.

    While the view has outgoing nodes, a key has a preference list in each membership and needs a quorum of
    both.
    """

    def __init__(self, view: View, n: int, r: int, w: int) -> None:
        self.configured_nrw = (n, r, w)
        self.adopt(view)

    def adopt(self, view: View) -> None:
        """Switch to `view` and clear the caches."""
        self.view = view
        self.memberships: list[tuple[tuple[NodeId, ...], Quorums]] = [
            (nodes, quorums_of(len(nodes), *self.configured_nrw))
            for nodes in (view.nodes, view.outgoing)
            if nodes
        ]
        self.nodes = tuple(sorted({*view.nodes, *view.outgoing}))
        self.fully_replicated = all(quorums.n >= len(nodes) for nodes, quorums in self.memberships)
        """Whether every node replicates every key, in each membership."""
        self.full_preference_lists = [(tuple(sorted(nodes)), quorums) for nodes, quorums in self.memberships]
        self.cache: dict[bytes, tuple[NodeId, ...]] = {}
        """Cached results of `replicas`, by key."""
        self.rejection_cache: dict[tuple[str, int, int], Refused | None] = {}
        """Validation results by (level, read quorum, write quorum). Used only when `fully_replicated`."""

    def preference_lists(self, key: bytes) -> list[tuple[tuple[NodeId, ...], Quorums]]:
        """Return the replicas of `key` and their quorum sizes for each membership, the new
        membership first.
        """
        if self.fully_replicated:
            return self.full_preference_lists
        return [(preference(key, nodes)[: quorums.n], quorums) for nodes, quorums in self.memberships]

    def replicas(self, key: bytes) -> tuple[NodeId, ...]:
        """Return the sorted replicas of `key` in both memberships."""
        if self.fully_replicated:
            return self.nodes
        found = self.cache.get(key)
        if found is None:
            if len(self.cache) >= MAX_CACHED_KEYS:
                self.cache.clear()
            found = self.cache[key] = tuple(
                sorted({node for nodes, _ in self.preference_lists(key) for node in nodes})
            )
        return found

    def fallback_nodes(self, key: bytes) -> tuple[NodeId, ...]:
        """Return the nodes that may substitute for a replica of `key`, in order of preference."""
        replicas = self.replicas(key)
        return tuple(node for node in preference(key, self.view.nodes) if node not in replicas)

    def validate(self, operation: KeyOperation, options: QuorumOptions) -> Refused | None:
        """Return a rejection if the key's quorums cannot provide the requested consistency level, or None."""
        if not self.fully_replicated:
            return self.validate_quorums(operation, options)
        # With full replication the result does not depend on the key, so it can be cached.
        cache_key = (operation.level, operation.read_quorum, operation.write_quorum)
        refusals = self.rejection_cache
        if cache_key not in refusals:
            if len(refusals) >= MAX_CACHED_REJECTIONS:
                refusals.clear()
            refusals[cache_key] = self.validate_quorums(operation, options)
        return refusals[cache_key]

    def validate_quorums(self, operation: KeyOperation, options: QuorumOptions) -> Refused | None:
        """Check the requested level and quorum sizes against each membership's replicas of the key."""
        level = operation.level
        for nodes, quorums in self.preference_lists(operation.key):
            if level != EVENTUAL and options.sloppy:
                detail = f"sloppy quorums support only {EVENTUAL} consistency; set sloppy=false"
                return Refused(REASON_INVALID, detail)
            if level == LINEARIZABLE:
                promise = quorum_promise(quorums.n, quorums.r, quorums.w, options.sloppy, options.conflicts)
                if promise.level != LINEARIZABLE:
                    return Refused(REASON_INVALID, f"not {level}: {'; '.join(promise.reasons)}")
            reason = override_error(quorums, level, operation.read_quorum, operation.write_quorum)
            if reason:
                return Refused(REASON_INVALID, f"{reason} (replicas {', '.join(map(str, nodes))})")
        return None
