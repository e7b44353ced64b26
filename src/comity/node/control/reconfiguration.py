"""Membership changes for groups that manage their own membership, such as Raft groups.

The controller issues three views in turn: the new nodes join; once caught up, they serve clients in place of
the outgoing nodes; finally they replace them as voters. The group's leader follows the views, one membership
change at a time. Joining nodes become learners, and the view's nodes become voters through joint consensus.
The group's own log remains authoritative, so following a view late, twice or never is safe.
"""

from collections.abc import Callable, Collection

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


def follow_view(
    group: LogReplicaBase,
    keyspace: GroupSpec,
    cluster: Members,
    stable_peers: Collection[int],
    postpone: Callable[[LogReplicaBase, int], bool] = lambda *_: False,
) -> None:
    """Start the next membership change towards the group's view, if this replica is the leader.

    Once the membership matches, transfer leadership to the preferred (first) node if it is among the stably
    connected peers. The transfer waits for new replicas, because a leadership gap costs more during catch-up.
    It also waits while `postpone` returns True for the group and that node.
    """
    if group.is_leader and not group.admin_operations:
        operation = next_membership_change(group.core.members, keyspace, cluster)
        preferred = keyspace.nodes[0]
        eligible = preferred in stable_peers and preferred in group.core.members.voters
        is_due = operation is None and eligible and set(keyspace.view.nodes) == set(keyspace.nodes)
        if is_due and not postpone(group, preferred):
            operation = TransferLeadership(preferred)
        if operation is not None:
            group.administer(operation, _ignore_outcome)


def next_membership_change(members: Members, keyspace: GroupSpec, cluster: Members) -> Operation | None:
    """Return the next membership change towards the group's view, or None if there is none to make now."""
    if members.joint:
        return None
    view = keyspace.view
    current = members.everyone()
    for node in (*view.nodes, *view.joining):
        member = cluster.member(node)
        if member is not None and (node not in current or members.member(node) != member):
            return AddMember(member)
    if members.voters != tuple(sorted(view.nodes)) and view.joining == view.nodes:
        return None  # The outgoing replicas must finish serving their clients first.
    if members.voters != tuple(sorted(view.nodes)):
        non_members = [node for node in view.nodes if node not in current]
        return ReplaceMembers(tuple(sorted(view.nodes))) if not non_members else None
    for node in members.learners:
        if node not in view.joining:
            return RemoveMember(node)
    return None


def _ignore_outcome(outcome: Outcome) -> None:
    """Discard the outcome: a rejected change is retried, and a successful one shows in the membership."""
