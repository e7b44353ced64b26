"""Whoever is deleted is nobody, on every node, from the moment at which that is answered: whatever fails."""

from __future__ import annotations

import random

import pytest
from tests.support.acl_cluster import APP, Guarded

NODES = (1, 2, 3)
USERS = 6


class Trial:
    """A cluster whose links and nodes fail as a seed has it, and users who come and go."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.cluster = Guarded()
        self.deleted = 0

    def break_something(self) -> None:
        """Cut some links, each in one direction, or have a node begin anew; or mend all."""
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

    def one(self, name: str) -> None:
        """A user is made, logs in everywhere, and is deleted while things fail."""
        cluster = self.cluster
        cluster.cut.clear()
        cluster.run(2000)
        cluster.order(self.random.choice(NODES), "ACL", "SETUSER", name, *APP)
        connections = {node: cluster.login(node, name) for node in NODES}
        self.break_something()
        self.break_something()
        node = self.random.choice(NODES)
        answer = cluster.ask(node, cluster.connect(node), "ACL", "DELUSER", name, within_ms=12_000)
        if answer != b":1\r\n":
            return  # Nothing is promised.
        self.deleted += 1
        for _ in range(3):
            for node, connection in connections.items():
                if not cluster.is_closed(node, connection):
                    self.refused(node, connection)
                # Who cannot know that he is gone may let him in, and then refuse him everything.
                again = cluster.connect(node)
                if cluster.ask(node, again, "AUTH", name, "apppw", within_ms=20) == b"+OK\r\n":
                    self.refused(node, again)
            self.break_something()

    def refused(self, node: int, connection: int) -> None:
        """Not even the weakest read is answered."""
        said = self.cluster.ask(node, connection, "COMITY.AT", "eventual", "GET", "app:1", within_ms=20)
        assert said[:1] in (b"-", b""), f"node {node}: {said!r}"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_who_is_deleted_may_do_nothing_anywhere_once_that_is_answered(seed: int) -> None:
    trial = Trial(seed)
    for number in range(USERS):
        trial.one(f"user{number}")
    assert trial.deleted
