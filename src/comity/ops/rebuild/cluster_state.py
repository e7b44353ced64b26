"""Decides the next step of a rebuild from a snapshot of the cluster's status. This module does no I/O."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from comity.formats.keyspace_names import keyspace_of_group
from comity.keyspaces.options import guarantees_of, is_chartered
from comity.keyspaces.survival import shortage
from comity.observe.status import Status
from comity.ops.keyspace_status import KeyspaceStatus
from comity.ops.node_status import NodeStatus, leader_among
from comity.protocols import load

PROTOCOLS = load()
RAFT = PROTOCOLS["raft"]
"""The fallback for an unknown protocol plugin, which is assumed to need a majority as Raft does."""
REBUILD_ID_STEP = 1000
"""The increment of a node's ID in each rebuild: node 3 becomes 1003, then 2003.

The new ID has never been used, shows which node it replaces, and leaves 4 free for the next member.
"""
MAX_LAG_ENTRIES = 1000
"""A replacement counts as caught up when it is at most this many entries behind the leader."""


@dataclass(frozen=True)
class ClusterState:
    """A snapshot of the status of the responding members and of all keyspaces."""

    leader: NodeStatus
    """The leader of the metadata group."""
    responding: Mapping[int, NodeStatus]
    keyspaces: Sequence[KeyspaceStatus]
    """The status of every keyspace, as the leader reports it."""

    def lineage(self, place: int) -> list[int]:
        """Return the current members among node `place` (a configured ID) and its replacements from rebuilds,
        oldest first. They all have the same peer address.
        """
        addresses = self.leader.addresses
        line = sorted(node for node in addresses if node >= place and (node - place) % REBUILD_ID_STEP == 0)
        return [node for node in line if addresses[node].peer == addresses[line[0]].peer]

    def is_healthy(self, node: int) -> bool:
        """Return whether a node responds, and either is the leader or is connected to the leader.

        A node that restarted with an empty disk still receives the leader's messages, but the leader rejects
        its outgoing connection.
        """
        seen = self.responding.get(node)
        if seen is None or seen.status is None:
            return False
        return node == self.leader.node or seen.is_linked_to(self.leader.node)

    def _holds(self, node: int, group: str) -> bool:
        """Return whether a node's replica can stand in for another one. A node that is cut off may take its
        links for working, but it loses its leader.
        """
        if not self.is_healthy(node) or self.responding[node].group("default").leader == 0:
            return False
        replicas = [each.group(group) for each in self.responding.values()]
        return not any(str(node) in (each.catching_up or {}) for each in replicas)

    def removal_blockers(self, leaving: Collection[int], returning: Collection[int] = ()) -> Iterator[str]:
        """Yield a message for each replica group that would have too few working replicas without the
        `leaving` members, once the `returning` ones are back.
        """
        options = {each.name: each.info.get("options", {}) for each in self.keyspaces}
        current = {each.name: each.replication for each in self.keyspaces}
        for name, replication, nodes in self._replica_sets():
            if not set(nodes) & set(leaving):
                continue
            protocol, keyspace = PROTOCOLS.get(replication, RAFT), keyspace_of_group(name)
            chosen = options[keyspace] if current.get(keyspace) == protocol.name else {}
            absent = [
                node
                for node in nodes
                if node in leaving or not (node in returning or self._holds(node, name))
            ]
            if text := shortage(name, protocol, chosen, nodes, absent):
                yield text

    def warnings(self, *, is_lost: bool = True) -> Iterator[str]:
        """Yield a warning for each keyspace that a rebuild may not fully repair. Without `is_lost`, the old
        node can still hand over its data.
        """
        for each in self.keyspaces:
            protocol = PROTOCOLS.get(each.replication)
            if protocol is None:
                yield (
                    f"keyspace {each.name!r} regains its replica only if its protocol supports "
                    "membership changes"
                )
            elif is_chartered(protocol):
                yield (
                    f"keyspace {each.name!r} needs the new node ID in its charter; run `comity charter amend`"
                )
            elif is_lost and (replicas := each.info.get("replicas", 0)) > 1:
                promise = guarantees_of(protocol, each.info["options"], replicas)
                if promise is not None and promise.write_quorum == 1:
                    yield (
                        f"keyspace {each.name!r} acknowledges writes on one replica; writes held only "
                        "by this node are lost"
                    )

    def _replica_sets(self) -> Iterator[tuple[str, str, Sequence[int]]]:
        """Yield (name, protocol, node IDs) for each replica group, except those of Byzantine keyspaces.

        The old replicas of an unfinished membership change are yielded as a separate set.
        """
        deleted = {each.name for each in self.keyspaces if each.migration.get("to") == "nothing"}
        # A replica that has moved away learns of no further changes, but the proxy beside it does.
        proxies = (self.leader.status or Status()).elsewhere
        for name, group in (self.leader.keyspaces | proxies).items():
            if (
                not is_chartered(PROTOCOLS.get(group.protocol, RAFT))
                and keyspace_of_group(name) not in deleted
            ):
                yield name, group.protocol, group.nodes or group.membership.voters
                yield name, group.protocol, group.membership.outgoing
        for each in self.keyspaces:
            yield each.name, each.replication, each.info.get("view", {}).get("outgoing", ())

    def raft_keyspaces(self) -> list[str]:
        """Return the Raft keyspaces in which the rebuild must change the membership itself, with `default`
        last.

        The cluster controller repairs the other keyspaces automatically.
        """
        raft = [
            each
            for each in self.keyspaces
            if each.replication == "raft" and "number" in each.info and not each.migration
        ]
        return [
            *(each.name for each in raft if "view" not in each.info and each.name != "default"),
            "default",
        ]

    def next_change(self, log: str, place: int, node: int) -> tuple[NodeStatus, dict[str, Any]] | str:
        """Return the next step that makes `node` replace its predecessors in the Raft keyspace `log`. `place`
        is the node's configured ID.

        The result is the leader and the membership change to send to it, or a description of what to wait
        for, or "" if the replacement is complete.
        """
        leader = leader_among(self.responding.values(), log)
        if leader is None:
            return f"keyspace {log!r} has no leader"
        group = leader.keyspaces[log]
        voters, learners = group.membership.voters, group.membership.learners
        leaving = [each for each in self.lineage(place) if each != node and each in (*voters, *learners)]
        if not leaving:
            return f"the members of {log!r} are changing" if group.membership.outgoing else ""
        if node not in (*voters, *learners):
            return leader, {"action": "add", "node": node, **msgspec.to_builtins(self.leader.addresses[node])}
        applied = self.responding[node].group(log).applied
        if not applied or applied < (group.applied or 0) - MAX_LAG_ENTRIES:
            return f"node {node} is catching up with {log!r}"
        if rejection := next(self.removal_blockers(leaving), ""):
            return rejection
        if leaving[0] in learners:
            return leader, {"action": "remove", "node": leaving[0]}
        return leader, {"action": "replace", "voters": sorted({*voters, node}.difference(leaving))}

    def placement_updates(self, place: int, node: int) -> Iterator[tuple[str, list[int]]]:
        """Yield each keyspace whose NODES constraint names a replaced node, with its new list of nodes."""
        members = self.leader.addresses
        for each in self.keyspaces:
            # Altering a keyspace that is being dropped would create it again.
            allowed_nodes = () if each.migration.get("to") == "nothing" else each.info.get("homes", ())
            if any(home not in members and (home - place) % REBUILD_ID_STEP == 0 for home in allowed_nodes):
                yield each.name, sorted({node, *(home for home in allowed_nodes if home in members)})

    def unfinished_keyspaces(self) -> list[str]:
        """Return the keyspaces that still have a replica on a former member, or are still moving replicas."""
        members = self.leader.addresses.keys()
        names = {keyspace_of_group(name) for name, _, nodes in self._replica_sets() if set(nodes) - members}
        for each in self.keyspaces:
            view = each.info.get("view", {})
            coming = set(each.info.get("nodes", ())).difference(view.get("nodes", ()))
            coming.update(node for shard in each.info.get("shards", ()) for node in shard["to"])
            if view.get("outgoing") or any(node not in members or self.is_healthy(node) for node in coming):
                names.add(each.name)
        return sorted(names)
