"""Once ACL DELUSER is acknowledged, no node serves that user, even under partitions and restarts."""

import random

import pytest
from tests.support.acl_cluster import APP, AclCluster

NODES = (1, 2, 3)
USERS = 6


class Scenario:
    """A cluster with seeded partitions and restarts, in which users are created and deleted."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.cluster = AclCluster()
        self.deleted = 0

    def inject_fault(self) -> None:
        """Heal all links, restart a node, or cut some of one node's links, chosen at random."""
        cluster, what = self.cluster, self.random.randrange(4)
        if what == 0:
            cluster.cut.clear()
        elif what == 1:
            node = self.random.choice(NODES)
            cluster.kill(node)
            cluster.run(self.random.choice((1, 50, 500)))
            cluster.start(node)
        else:
            lost = self.random.choice(NODES)
            cluster.cut |= {
                pair
                for node in NODES
                for pair in ((lost, node), (node, lost))
                if node != lost and self.random.random() < 0.7
            }
        cluster.run(self.random.choice((0, 100, 1000, 3000)))

    def create_and_delete_user(self, name: str) -> None:
        """Create a user, log in on every node, delete the user under faults, and assert that no node serves
        it.
        """
        cluster = self.cluster
        cluster.cut.clear()
        cluster.run(2000)
        cluster.run_ok(self.random.choice(NODES), "ACL", "SETUSER", name, *APP)
        connections = {node: cluster.login(node, name) for node in NODES}
        self.inject_fault()
        self.inject_fault()
        node = self.random.choice(NODES)
        answer = cluster.ask(node, cluster.connect(node), "ACL", "DELUSER", name, within_ms=12_000)
        if answer != b":1\r\n":
            return  # An unacknowledged deletion guarantees nothing.
        self.deleted += 1
        for _ in range(3):
            for node, connection in connections.items():
                if not cluster.is_closed(node, connection):
                    self.assert_rejected(node, connection)
                # A node with a stale ACL may accept the login, but must then reject every command.
                again = cluster.connect(node)
                if cluster.ask(node, again, "AUTH", name, "apppw", within_ms=20) == b"+OK\r\n":
                    self.assert_rejected(node, again)
            self.inject_fault()

    def assert_rejected(self, node: int, connection: int) -> None:
        """Assert that even an eventually consistent read is not served on the connection."""
        reply = self.cluster.ask(node, connection, "COMITY.AT", "eventual", "GET", "app:1", within_ms=20)
        assert reply[:1] in (b"-", b""), f"node {node}: {reply!r}"


@pytest.mark.slow
@pytest.mark.ci_cases("0", "1")
@pytest.mark.parametrize("seed", range(6))
def test_deleted_user_is_rejected_everywhere_once_acknowledged(seed: int) -> None:
    scenario = Scenario(seed)
    for number in range(USERS):
        scenario.create_and_delete_user(f"user{number}")
    assert scenario.deleted
