"""The "figure-8" fault: an entry is replaced by one of a lower term, as in figure 8 of the Raft paper.

The node that has stored both entries then leads, and serves that index from its kept WAL segments to a node
that was away. Random faults almost never line up these steps, so each step waits for the state that it needs.
"""

from collections.abc import Callable, Iterator
from itertools import permutations

from comity.node.host import Host
from comity.protocols.raft import RaftCore
from comity.replica import TransferLeadership
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.settings import Fault
from comity.units import MICROSECOND_NS, MILLISECOND_NS

FIGURE_8 = "figure-8"
NODES = 5
REPLACED = "an entry is replaced by one of a lower term"
KEPT = "both entries are in kept segments"
"""The descriptions in `Environment.events` of the states that the fault aims for."""
POLL_NS = 10 * MILLISECOND_NS
FILLER_BYTES = 2000


class Figure8:
    """One run of the fault in the `default` group. It ends early if a node crashes."""

    def __init__(self, cluster: Cluster, fault: Fault) -> None:
        self._cluster = cluster
        self._hosts = {number: each.host for number, each in cluster.processes.items() if each.host}
        self._reconnect: Callable[[], None] = lambda: None
        self._waits_ns = self._steps(fault)

    def advance(self) -> None:
        """Take the steps that are possible now, and schedule the next attempt."""
        cluster = self._cluster
        has_crashed = any(cluster.processes[number].host is not host for number, host in self._hosts.items())
        if cluster.healed or has_crashed or (wait_ns := next(self._waits_ns, None)) is None:
            self.end()
        else:
            cluster.world.after(wait_ns, self.advance)

    def end(self) -> None:
        """Restore all links, and take no further step."""
        self._waits_ns = iter(())
        self._reconnect()
        self._reconnect = lambda: None

    def _steps(self, fault: Fault) -> Iterator[int]:
        cluster = self._cluster
        cores = {
            n: core for n, each in self._hosts.items() if isinstance(core := each.default.core, RaftCore)
        }
        if len(cores) != NODES or (leader := cluster.leader_of("default")) is None:
            return
        old = leader.number
        rival, *voters, _absent = sorted(set(cores) - {old}, key=lambda node: (node - fault.nodes[0]) % NODES)
        old_term = cores[old].term

        # The old leader appends entries that nobody gets, and only the rival can succeed it.
        self._keep_links(_star(rival, voters))
        for _ in range(1 + fault.amount):
            self._write(old)
            yield POLL_NS
        while not any(cores[node].term > old_term and cores[node].vote == rival for node in voters):
            yield max(1, cluster.case.settings.latency_us) * MICROSECOND_NS  # No vote returns sooner.

        # The rival gets the votes, but its first entry stays on its own disk.
        self._keep_links({(node, rival) for node in voters})
        log = cores[rival].log
        while log.last_term <= old_term or log.durable < log.last:
            yield POLL_NS
        index = cores[rival].as_leader.first_index

        # The old leader wins a third term, and commits its entries.
        self._keep_links(_star(old, voters))
        while cores[old].log.commit < index:
            yield POLL_NS
        self._keep_links(set(permutations((old, rival, *voters), 2)))
        while log.commit < index:
            yield POLL_NS
        if cluster.oracle.committed["default"].get(index, (0,))[0] == old_term:
            cluster.record_event(rival, REPLACED)
            yield from self._lead_and_compact(self._hosts[rival])

    def _lead_and_compact(self, host: Host) -> Iterator[int]:
        """Make a node the leader, and write until all that it has stored so far has left its WAL."""
        node, sequence = host.context.node, host.wal.last_sequence
        while not host.default.is_leader or host.wal.first_sequence <= sequence:
            if host.default.is_leader:
                self._write(node)
            elif (leader := self._cluster.leader_of("default")) and leader.host:
                transfer = TransferLeadership(node)
                leader.deliver(leader.generation, leader.host.administer, "default", transfer, lambda _: None)
            yield POLL_NS
        self._cluster.record_event(node, KEPT)

    def _write(self, node: int) -> None:
        key = f"{FIGURE_8}-{self._cluster.world.now_ns}"
        self._cluster.processes[node].send_command("SET", key, "." * FILLER_BYTES)

    def _keep_links(self, kept: set[tuple[int, int]]) -> None:
        network = self._cluster.network
        self._reconnect()
        self._reconnect = network.cut_all([pair for pair in network.links if pair not in kept])


def _star(centre: int, others: list[int]) -> set[tuple[int, int]]:
    return {pair for node in others for pair in ((centre, node), (node, centre))}
