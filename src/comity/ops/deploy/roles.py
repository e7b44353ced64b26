"""Decides which members are gateways. All others are servers, and tasks promote only those."""

from collections.abc import Callable, Iterable

from comity.keyspaces.catalogue import DEFAULT
from comity.ops.node_status import NodeStatus
from comity.ops.rebuild.cluster_state import REBUILD_ID_STEP

SERVER_FILE = "server"
"""An empty file in a node's folder: a task has begun to add the node as a server."""
GATEWAY_SETTING = "gateway"
"""With this setting, a learner records in the cluster that it is a gateway."""


def gateways_in(views: Iterable[NodeStatus], is_being_added: Callable[[int], bool]) -> set[int]:
    """Return the gateways according to these nodes. A learner is one, unless it rebuilds a voter, or has no
    recorded role and `is_being_added` as a server.
    """
    voters, learners, recorded = set[int](), set[int](), set[int]()
    for view in views:
        members = view.group(DEFAULT).membership
        voters.update(members.voters, members.outgoing)
        learners.update(each for each in members.learners if not _is_successor(view, each, voters))
        recorded.update(view.gateways)
    return {each for each in learners - voters if each in recorded or not is_being_added(each)}


def _is_successor(view: NodeStatus, node: int, voters: set[int]) -> bool:
    peers = {each: at.peer for each, at in view.addresses.items()}
    return any((node - each) % REBUILD_ID_STEP == 0 and peers.get(each) == peers.get(node) for each in voters)
