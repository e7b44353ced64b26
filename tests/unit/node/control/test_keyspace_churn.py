"""Randomized test: one keyspace is created, altered and dropped during crashes and partitions.

Snapshots of the metadata group make nodes skip catalogue versions. Every client must get a reply, and all
nodes must converge and serve the keyspace. The simulator checks separately that no data is lost.
"""

import random

import pytest
from tests.support import memory_cluster
from tests.support.memory_cluster import Cluster

from comity.node.runtime.config import KeyspaceConfig, NodeLimits

MODES = ["raft", "paxos", "quorum", "gossip", "chain", "primary-backup"]
LEVELS = ["linearizable", "session", "eventual", "causal"]
NODES = (1, 2, 3)
DEADLINE_NS = 1_000_000_000
BOUNDS = NodeLimits(
    segment_bytes=8 << 10,
    log_bytes=32 << 10,
    flush_bytes=4 << 10,
    flush_interval_ns=50_000_000,
    request_deadline_ns=DEADLINE_NS,
)
COMMANDS: list[tuple[str | int, ...]] = [
    ("SET", "k:a", 1),
    ("SET", "large", "y" * 9000),
    ("GET", "k:a"),
    ("INCR", "k:n"),
    ("MGET", "k:a", "k:b"),
    ("DEL", "k:a", "k:b"),
    ("COMITY.AT", "session", "GET", "k:a"),
    ("COMITY.SESSION",),
    ("COMITY.STATUS",),
    ("KEYS", "k:*"),
    ("KEYSPACE", "LIST"),
    ("KEYSPACE", "INFO", "k"),
    ("KEYSPACE", "EXPLAIN", "k"),
]


def has_transaction_records(host) -> bool:
    return any(
        each.machine.context.txns.has_pending for each in host.router.replicas.values() if each.has_log
    )


class Churn:
    """One randomized run."""

    def __init__(self, seed: int) -> None:
        self.draw = random.Random(seed)
        self.cluster = Cluster(len(NODES), bounds=BOUNDS)
        self.cluster.elect()
        self.waiting: dict[tuple[int, int], tuple[int, tuple[str | int, ...]]] = {}

    def send_command(self, command: tuple[str | int, ...]) -> None:
        """Send a command from a new client of a random node."""
        cluster = self.cluster
        node = self.draw.choice(sorted(cluster.hosts))
        connection = cluster.connect(node)
        cluster.send(node, connection, command)
        self.waiting[node, connection] = (cluster.now_ns, command)

    def change(self) -> None:
        """Request a random change of the keyspace."""
        replicas = self.draw.choice(NODES)
        changes: list[tuple[str | int, ...]] = [
            ("CREATE", "k", "REPLICATION", self.draw.choice(MODES), "REPLICAS", replicas),
            ("DROP", "k", "DELETE"),
            ("ALTER", "k", "REPLICAS", replicas),
            ("ALTER", "k", "REPLICATION", self.draw.choice(MODES)),
            ("ALTER", "k", "REPLICATION", "raft", "SHARDS", replicas),
            ("ALTER", "k", "CONSISTENCY", self.draw.choice(LEVELS)),
        ]
        self.send_command(("KEYSPACE", *self.draw.choice(changes)))

    def fault(self) -> None:
        """Crash or restart a node, cut a link, or heal all links."""
        cluster = self.cluster
        kind = self.draw.random()
        if kind < 0.2 and len(cluster.hosts) == len(NODES):
            node = self.draw.choice(NODES)
            cluster.kill(node)
            self.waiting = {key: request for key, request in self.waiting.items() if key[0] != node}
        elif kind < 0.6:
            self.repair()
        elif kind < 0.75:
            first, second = self.draw.sample(NODES, 2)
            cluster.cut.add((first, second))
            if self.draw.random() < 0.7:
                cluster.cut.add((second, first))
        else:
            cluster.cut.clear()

    def repair(self) -> None:
        """Restart every node that is down."""
        for node in NODES:
            if node not in self.cluster.hosts:
                self.cluster.start(node)

    def advance(self, milliseconds: int) -> None:
        """Advance time, and assert that no client waits much longer than the request timeout."""
        cluster = self.cluster
        cluster.run(milliseconds)
        for key, (sent_ns, command) in list(self.waiting.items()):
            if cluster.received(*key):
                del self.waiting[key]
            else:
                assert cluster.now_ns - sent_ns < 2.5 * DEADLINE_NS, f"{command} was never answered"

    def settle(self) -> None:
        """Heal all faults, wait, and assert that the nodes have converged."""
        cluster = self.cluster
        cluster.cut.clear()
        self.repair()
        cluster.run(6000)
        for _ in range(10):  # A source stays until the record of an interrupted cross-shard DEL has gone.
            if any(has_transaction_records(host) for host in cluster.hosts.values()):
                cluster.run(3000)
        assert len({host.metadata_group.catalogue.version for host in cluster.hosts.values()}) == 1
        catalogue = cluster.hosts[1].metadata_group.catalogue
        assert not catalogue.migrations
        assert not catalogue.desired
        if not catalogue.has_keyspace("k"):
            return
        for found in catalogue.groups_of("k"):
            assert not found.altered
            assert found.replication == "raft" or set(found.view.nodes) == set(found.nodes)
        for node in NODES:
            assert cluster.call(node, ("GET", "k:a"), within_ms=1500)[:1] == b"$"


@pytest.mark.slow
@pytest.mark.ci_cases("0", "4")
@pytest.mark.parametrize("seed", range(12))
@pytest.mark.usefixtures("state_checks")
def test_nodes_converge_and_all_clients_get_replies_under_churn(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def configured(name: str) -> KeyspaceConfig:
        return KeyspaceConfig(name=name, options={"keep_log_bytes": 2000})

    monkeypatch.setattr(memory_cluster, "KeyspaceConfig", configured)
    churn = Churn(seed)
    for _ in range(100):
        kind = churn.draw.random()
        if kind < 0.3:
            churn.change()
        elif kind < 0.6:
            churn.send_command(churn.draw.choice(COMMANDS))
        else:
            churn.fault()
        churn.advance(churn.draw.choice([2, 10, 50, 200]))
    churn.settle()
