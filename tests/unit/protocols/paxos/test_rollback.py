"""A quorum of Paxos replicas on old copies of their disks outranks the ballots that it has forgotten."""

from itertools import permutations

import pytest
from msgspec.structs import replace
from tests.support.protocols.cluster import Node
from tests.unit.protocols.paxos.cluster import FAST, MS, Cluster, MemoryCells
from tests.unit.protocols.paxos.semantics import command, result

from comity.protocols.paxos.common import SharedState
from comity.replica import Answered, CoreContext


class Copied(Cluster):
    def context(self, node: Node) -> CoreContext:
        return replace(super().context(node), may_be_old_copy=bool(node.incarnation))


@pytest.mark.parametrize(("first", "second", "newest"), list(permutations((1, 2, 3))))
def test_write_at_two_old_copies_is_kept_when_the_newest_returns(
    first: int, second: int, newest: int
) -> None:
    cluster = Copied(1, options=replace(FAST, reserve_ballots=16))
    cluster.run(100 * MS)
    copies = {node: dict(cluster.nodes[node].disk.durable) for node in (first, second)}
    for _ in range(40):
        cluster.ask(newest, b"key", command("SET", "old"))
    cluster.isolate(newest)
    for node, copy in copies.items():
        cluster.crash(node)
        cluster.nodes[node].disk = MemoryCells(copy)
    cluster.run(100 * MS)
    for node in copies:
        cluster.restart(node)
    assert isinstance(cluster.ask(first, b"key", command("SET", "new")), Answered)
    cluster.isolate(first)
    outcome = cluster.ask(newest, b"key", command("GET"), writes=False)
    assert isinstance(outcome, Answered)
    assert result(outcome.reply) == "new"


@pytest.mark.slow
def test_mutant_that_ignores_the_clock_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SharedState, "first_counter", lambda _, recovered: recovered)
    with pytest.raises(AssertionError, match="'old' == 'new'"):
        test_write_at_two_old_copies_is_kept_when_the_newest_returns(1, 2, 3)
