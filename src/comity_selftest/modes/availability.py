"""Works out from a keyspace's `Guarantees` which requests a node must serve during the present faults."""

from typing import NamedTuple

from comity.formats.versions import SUPPORTED
from comity.keyspaces.options import guarantees_of, is_log_replicated
from comity.protocols.quorum.placement import preference
from comity.replica import EVENTUAL, LINEARIZABLE
from comity.replica.guarantees import ANYWHERE, KNOWN, QUORUM, STAND_INS, Guarantees
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.sim_profiles import NAME


class Shard(NamedTuple):
    """The shard of a key: its group, what EXPLAIN says of it, its nodes, and those that store the key."""

    number: int
    mode: str
    has_siblings: bool
    guarantees: Guarantees
    nodes: tuple[int, ...]
    holders: tuple[int, ...]

    def reachable(self, side: set[int], level: str, *, writes: bool) -> int:
        """Return the number of nodes in `side` that count towards the quorum of a request."""
        service = self.guarantees.at(level)
        is_sloppy = (service.writes if writes else service.reads) == STAND_INS
        return len(side.intersection(self.nodes if is_sloppy else self.holders))

    def must_serve(self, node: int, side: set[int], level: str, *, writes: bool, quorum: int = 0) -> bool:
        """Return whether a request must succeed at a node that can reach only the nodes of `side`."""
        service = self.guarantees.at(level)
        place = service.writes if writes else service.reads
        present = self.reachable(side, level, writes=writes)
        # In a quorum keyspace, a write may have to read first, and a read may have to write its result back.
        asks = not writes or level == LINEARIZABLE or (self.has_siblings and node not in self.holders)
        stores = writes or level != EVENTUAL
        if not writes and side.isdisjoint(self.holders):
            return False
        if place in (QUORUM, KNOWN, STAND_INS):
            return present >= (quorum or max(asks * service.read_quorum, stores * service.write_quorum))
        return present > (0 if place == ANYWHERE else len(self.holders) // 2)


def shard_of(cluster: Cluster, key: str) -> Shard:
    """Return the shard of a key in a cluster at rest."""
    mode, options, nodes = cluster.case.protocol, cluster.case.settings.options, tuple(cluster.processes)
    number = 0
    if not cluster.trial.chartered:
        host = cluster.processes[1].host
        assert host is not None
        number = host.router.tables[0].route_key(key.encode()).number
        group = next(each for each in host.metadata_group.catalogue.groups_of(NAME) if each.number == number)
        mode, options, nodes = group.replication, group.options, group.nodes
    guarantees = guarantees_of(cluster.protocols[mode], options, len(nodes))
    assert guarantees is not None
    return Shard(
        number,
        mode,
        options.get("conflicts") == "siblings",
        guarantees,
        nodes,
        preference(key.encode(), nodes)[: guarantees.holders or None],
    )


def serves_alone(cluster: Cluster, node: int, shard: Shard) -> bool:
    """Return whether a running node must serve a shard without a majority of the metadata group.

    After a restart, the catalogue's log-replicated groups wait for that majority. So do all groups until an
    upgrade is finalized.
    """
    host = cluster.processes[node].host
    assert host is not None
    has_log = is_log_replicated(cluster.protocols[shard.mode]) and not cluster.trial.chartered
    may_wait = has_log or host.context.format < SUPPORTED.newest
    return node in shard.nodes and (host.router.ready or not may_wait)


def sides_of(cluster: Cluster) -> dict[int, set[int]]:
    """Return, for each running node, the running nodes that it can reach, including itself."""
    running = [node for node, process in cluster.processes.items() if process.listening]
    links = cluster.network.links
    return {
        node: {each for each in running if each == node or not links[node, each].cuts} for node in running
    }
