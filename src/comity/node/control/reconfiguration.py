"""Keyspaces that vote on their own members, brought to the nodes that the catalogue names.

The governor gives such a keyspace views as it does the others: first one with the nodes to come as joining,
then, once they have caught up, one in which they serve in the place of those who go, and at last one in which
they vote in their place. Whoever leads the keyspace's log follows these views, one membership change at a
time: who is joining becomes a learner, and the nodes of a view become its voters by joint consensus. What is
decided stays the log's own business; a view that is followed late, twice or never endangers nothing.
"""

from __future__ import annotations

from collections.abc import Collection

from comity.keyspaces.catalogue import GroupSpec
from comity.node.groups.local import LogReplicaBase
from comity.replica import (
    AddMember,
    Members,
    Operation,
    Outcome,
    RemoveMember,
    ReplaceMembers,
    TransferLeadership,
)


def follow(served: LogReplicaBase, keyspace: GroupSpec, cluster: Members, steady: Collection[int]) -> None:
    """As the leader of its log, take the next step towards the view in force, if one is left to take; then
    let the first of the keyspace's nodes lead it, where that is steadily there. While others are still being
    brought up to date it need not, and a group without a leader would cost its clients more than ever."""
    if served.is_leader and not served.admin_operations:
        operation = next_step(served.core.members, keyspace, cluster)
        first = keyspace.nodes[0]
        able = first in steady and first in served.core.members.voters
        if operation is None and able and set(keyspace.view.nodes) == set(keyspace.nodes):
            operation = TransferLeadership(first)
        if operation is not None:
            served.administer(operation, _ignore)


def next_step(members: Members, keyspace: GroupSpec, cluster: Members) -> Operation | None:
    """The change of a keyspace's members that comes next; None where they are as its view says."""
    if members.joint:
        return None
    view = keyspace.view
    here = members.everyone()
    for node in (*view.nodes, *view.joining):
        member = cluster.member(node)
        if member is not None and (node not in here or members.member(node) != member):
            return AddMember(member)
    if members.voters != tuple(sorted(view.nodes)) and view.joining == view.nodes:
        return None  # Those who go have clients to answer first.
    if members.voters != tuple(sorted(view.nodes)):
        strangers = [node for node in view.nodes if node not in here]
        return ReplaceMembers(tuple(sorted(view.nodes))) if not strangers else None
    for node in members.learners:
        if node not in view.joining:
            return RemoveMember(node)
    return None


def _ignore(outcome: Outcome) -> None:
    """A refused change is tried again; a finished one shows in the members."""
