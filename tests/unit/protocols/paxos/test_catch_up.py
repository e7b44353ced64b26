"""A Paxos replica that is behind catches up without being read."""

from typing import Any

import pytest
from tests.unit.protocols.paxos.cluster import MS, Cluster
from tests.unit.protocols.paxos.semantics import command, result

from comity.protocols.paxos import offers
from comity.protocols.paxos.messages import Asks, Offer
from comity.replica import NEVER, Answered, View

KEYS = [b"%d" % number for number in range(10)]


class WatchedCluster(Cluster):
    offer_count = 0

    def transmit(self, sender: int, peer: int, message: Any) -> None:
        self.offer_count += sum(type(item) is Offer for item in getattr(message, "items", ()))
        super().transmit(sender, peer, message)


@pytest.fixture(autouse=True)
def small_offers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offers, "MAX_OFFER_KEYS", 4)


def with_node_3_behind(value: str = "new") -> WatchedCluster:
    cluster = WatchedCluster(1)
    cluster.ask(1, KEYS[0], command("SET", "old"))
    cluster.run(500 * MS)
    cluster.isolate(3)
    for key in KEYS:
        cluster.ask(1, key, command("SET", value))
    cluster.run(200 * MS)
    cluster.partition()
    return cluster


def values_at_rest(cluster: Cluster, node: int) -> set[Any]:
    cluster.run(1000 * MS)
    values = set()
    for key in KEYS:
        outcome = cluster.ask(node, key, command("GET"), writes=False, level="eventual")
        assert isinstance(outcome, Answered)
        values.add(result(outcome.reply))
    return values


@pytest.mark.parametrize("restarted", [(), (1,), (3,), (1, 2, 3)])
def test_replica_catches_up_and_all_timers_stop(restarted: tuple[int, ...]) -> None:
    cluster = with_node_3_behind()
    for node in restarted:
        cluster.crash(node)
        cluster.restart(node)
    assert values_at_rest(cluster, 3) == {"new"}
    assert all(cluster[node].deadline_ns == NEVER for node in cluster.up())


def test_scan_replaces_too_many_unconfirmed_accepts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offers, "MAX_UNCONFIRMED_BYTES", 300)
    cluster = with_node_3_behind()
    assert len(cluster[1].offers.backlogs[3].unconfirmed) <= 2
    assert values_at_rest(cluster, 3) == {"new"}


def test_exit_of_the_proposer_starts_one_scan() -> None:
    cluster = with_node_3_behind()
    cluster.crash(1)
    cluster[2].peer_lost(cluster.clock(cluster.nodes[2]), 1)
    cluster.on_input(cluster.nodes[2])
    assert values_at_rest(cluster, 3) == {"new"}
    cluster[2].peer_lost(cluster.clock(cluster.nodes[2]), 1)
    assert not cluster[2].is_catching_up


def test_new_replica_gets_every_key() -> None:
    cluster = with_node_3_behind()
    cluster.add(4)
    cluster.issue_view(View(2, (1, 2, 4), outgoing=(1, 2, 3)))
    assert cluster.run(1000 * MS, cluster.has_settled)
    cluster.issue_view(View(3, (1, 2, 4)))
    assert values_at_rest(cluster, 4) == {"new"}


def test_empty_replica_fetches_large_values_one_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offers, "OFFER_BYTES", 1000)
    cluster = with_node_3_behind("x" * 1000)
    assert not cluster.run(1000 * MS, lambda: len(cluster[3].proposers.slots) > 1)
    assert values_at_rest(cluster, 3) == {"x" * 1000}


def test_late_offer_does_not_bring_back_erased_keys() -> None:
    cluster = with_node_3_behind()
    late = Offer(1, [(key, cluster[1].acceptors.load(key).accepted) for key in KEYS])
    for key in KEYS:
        cluster.ask(1, key, command("DEL"))
    cluster.run(1000 * MS)
    cluster.receive(3, 1, Asks(1, 0, [late]))
    assert values_at_rest(cluster, 3) == {None}
    assert not any(node.disk.client_keys() for node in cluster.nodes.values())
