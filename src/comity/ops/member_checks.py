"""Finds the likely mistakes in a membership change before it is sent."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from comity.ops.keyspace_status import query_keyspaces
from comity.ops.node_status import NodeStatus
from comity.ops.rebuild.cluster_state import ClusterState


def address_mistake(peer: str, redis: str, members: Iterable[Mapping[str, str]]) -> str:
    """Return why a node's addresses look wrong beside those of the other `members`, or ""."""
    if peer == redis:
        return "the peer address and the Redis address are the same"
    ports = [(_port(each["peer"]), _port(each["redis"])) for each in members if each["redis"]]
    peer_ports, redis_ports = {port for port, _ in ports}, {port for _, port in ports}
    # Nodes on one machine differ in their ports, but usually not in the distance between them.
    distances, distance = {first - second for first, second in ports}, _port(peer) - _port(redis)
    if (
        _port(peer) in redis_ports - peer_ports
        or _port(redis) in peer_ports - redis_ports
        or (-distance in distances and distance not in distances)
    ):
        return "compared with the other members, the addresses look swapped: the peer address comes first"
    return ""


def _port(address: str) -> int:
    port = address.rpartition(":")[2]
    return int(port) if port.isdecimal() and len(port) <= 5 else 0


class _LeadersView(ClusterState):
    """Does not take a node for failed only because this machine cannot query it."""

    def is_healthy(self, node: int) -> bool:
        if node in self.responding:
            return super().is_healthy(node)
        return bool(self.leader.status and self.leader.status["links"].get(str(node)))


def removal_losses(node: int, leader: NodeStatus, seen: Sequence[NodeStatus]) -> list[str]:
    """Return a sentence for each keyspace that loses its data or its majority if `node` is removed now. A
    working node hands its replicas over, so it has none. Raises `redis.RedisError` or `OSError`.
    """
    responding = {each.node: each for each in seen if each.status is not None}
    if ClusterState(leader, responding, ()).is_healthy(node):
        return []
    state = _LeadersView(leader, responding, query_keyspaces(leader.redis))
    return list(dict.fromkeys(state.removal_blockers([node])))
