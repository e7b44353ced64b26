"""Finds the likely mistakes in a membership change before it is sent."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

from redis import RedisError

from comity.observe.cluster_view import decode_cluster
from comity.observe.status import Addresses
from comity.ops.keyspace_status import query_keyspaces
from comity.ops.node_status import STATUS_TIMEOUT_S, NodeStatus
from comity.ops.rebuild.cluster_state import ClusterState
from comity.ops.redis_connection import connect
from comity.placement.machines import MACHINE_LABEL


def address_mistake(peer: str, redis: str, members: Iterable[Addresses]) -> str:
    """Return why a node's addresses look wrong beside those of the other `members`, or ""."""
    if peer == redis:
        return "the peer address and the Redis address are the same"
    ports = [(_port(each.peer), _port(each.redis)) for each in members if each.redis]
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
        return self.leader.is_linked_to(node)


def removal_losses(node: int, leader: NodeStatus, seen: Sequence[NodeStatus]) -> list[str]:
    """Return a sentence for each keyspace that loses its data or its majority if `node` is removed now. A
    working node hands its replicas over, so it has none. Raises `redis.RedisError` or `OSError`.
    """
    responding = {each.node: each for each in seen if each.status is not None}
    if ClusterState(leader, responding, ()).is_healthy(node):
        return []
    state = _LeadersView(leader, responding, query_keyspaces(leader.redis))
    return list(dict.fromkeys(state.removal_blockers([node])))


def machines_in(report: str) -> dict[int, str]:
    """Return the machine of each member that names one, from a reply to COMITY.CLUSTER."""
    labels = {each.node: each.labels for each in decode_cluster(report).nodes}
    return {node: each[MACHINE_LABEL] for node, each in labels.items() if MACHINE_LABEL in each}


def query_machines(address: str) -> dict[int, str]:
    """Ask a node for `machines_in`. This serves only a warning, so it returns none if that fails."""
    try:
        with connect(address, STATUS_TIMEOUT_S) as client:
            return machines_in(client.execute_command("COMITY.CLUSTER"))
    except RedisError, OSError, ValueError:
        return {}


def machine_risk(voters: Collection[int], machines: Mapping[int, str]) -> str:
    """Return a warning if these voters lose their majority with a machine that has several of them, or ""."""
    for machine, count in Counter(machines[each] for each in voters if each in machines).most_common(1):
        if count > 1 and 2 * count >= len(voters):
            return (
                f"machine {machine} has {count} of the {len(voters)} voters, so the cluster stops if it "
                "fails; give at least three machines the same number of nodes"
            )
    return ""
