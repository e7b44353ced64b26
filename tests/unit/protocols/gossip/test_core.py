"""The gossip core, one rule per test."""

import pytest
from tests.unit.protocols.gossip.cluster import MS, Cluster

from comity.protocols.gossip import GossipOptions
from comity.protocols.gossip.messages import CODEC, Batch, Gossip
from comity.protocols.gossip.vectors import decode_token
from comity.replica import (
    REASON_BUSY,
    REASON_INVALID,
    Answered,
    KeyOperation,
    Outcome,
    Refused,
    Unknown,
    View,
)
from comity.store.crdt.semantics import payload_of

TINY = GossipOptions(max_message_bytes=200, max_log_bytes=200, max_buffer_bytes=1000)


def ready(nodes: int = 3, **how: object) -> Cluster:
    cluster = Cluster(3, nodes, **how)  # type: ignore[arg-type]
    cluster.run(200 * MS)
    return cluster


def token_of(outcome: Outcome) -> bytes:
    assert isinstance(outcome, Answered), outcome
    return outcome.token


def test_write_is_acknowledged_only_once_locally_durable() -> None:
    cluster = ready(sync_ms=50)
    outcomes: list[Outcome] = []
    cluster.ask(1, [[b"INCR", b"k"]], outcomes.append, writes=True)
    while cluster[1].disk.durable():
        cluster.run(MS // 10)
    assert not outcomes
    cluster.run(60 * MS)
    assert isinstance(outcomes[0], Answered)


def test_read_waits_only_for_unsynced_write_of_its_key() -> None:
    cluster = ready(sync_ms=50)
    cluster.do(1, "SET", "old", "1")
    outcomes: list[Outcome] = []
    cluster.ask(1, [[b"SET", b"k", b"v"]], outcomes.append, writes=True)
    cluster.run(1 * MS)
    before = len(outcomes)
    core = cluster[1]
    operation = KeyOperation(key=b"k", payload=payload_of(2, [[b"GET", b"k"]]), writes=False, level="causal")
    core.execute(cluster.now_ns, 900, operation)
    core.execute(
        cluster.now_ns,
        901,
        KeyOperation(key=b"old", payload=payload_of(2, [[b"GET", b"old"]]), writes=False, level="causal"),
    )
    assert before == 0
    assert [reply.request for reply in core.effects.reply] == [901]
    assert isinstance(core.abandon(cluster.now_ns, 900), Refused), (
        "a read that was not answered changed nothing"
    )


def test_crash_discards_unacknowledged_write() -> None:
    cluster = ready(sync_ms=50)
    outcomes: list[Outcome] = []
    cluster.ask(1, [[b"SET", b"k", b"v"]], outcomes.append, writes=True)
    cluster.run(1 * MS)
    cluster.crash(1)
    cluster.restart(1)
    cluster.run(1000 * MS)
    assert isinstance(outcomes[0], Unknown)
    assert all(cluster.read(number, "k") == b"$-1\r\n" for number in (1, 2, 3))


def test_session_read_on_other_node_waits_for_token() -> None:
    cluster = ready()
    cluster.partition((1,), (2, 3))
    token = token_of(cluster.do(1, "SET", "k", "v"))
    assert (decode_token(token) or {})[1] == 1
    outcome = cluster.do(2, "GET", "k", writes=False, token=token, timeout_ms=200)
    assert isinstance(outcome, Refused)
    assert outcome.reason == REASON_BUSY
    cluster.partition()
    assert cluster.read(2, "k", token=token, timeout_ms=2000) == b"$1\r\nv\r\n"


def test_eventual_read_ignores_session_token() -> None:
    cluster = ready()
    cluster.partition((1,), (2, 3))
    token = token_of(cluster.do(1, "SET", "k", "v"))
    assert cluster.read(2, "k", token=token, level="eventual") == b"$-1\r\n"


@pytest.mark.parametrize("level", ["linearizable", "sequential"])
def test_stronger_levels_are_rejected_with_reason_and_alternatives(level: str) -> None:
    outcome = ready().do(1, "GET", "k", writes=False, level=level)
    assert isinstance(outcome, Refused)
    assert outcome.reason == REASON_INVALID
    assert "CAP" in outcome.detail
    assert "causal, session, eventual" in outcome.detail


def test_malformed_token_is_rejected() -> None:
    outcome = ready().do(1, "GET", "k", writes=False, token=b"nonsense")
    assert isinstance(outcome, Refused)
    assert "session token" in outcome.detail


def test_writes_of_one_turn_are_sent_as_one_batch_per_peer() -> None:
    cluster = ready()
    cluster.trace.clear()
    for number in range(20):
        cluster.ask(1, [[b"INCR", b"k%d" % (number % 5)]], lambda outcome: None, writes=True)
    cluster.run(10 * MS)
    pushed = [CODEC.decode(data) for _, sender, _, data in cluster.trace if sender == 1]
    batches = [message.batches for message in pushed if message.batches]
    assert len(batches) == 2
    assert [(batch.previous, batch.last, len(batch.deltas)) for batch in batches[0]] == [(0, 20, 5)]


def test_batch_is_buffered_until_its_dependencies_arrive() -> None:
    cause, effect = (
        Batch(1, 0, 1, 5, [], [(b"a", _delta(b"a", 1))]),
        Batch(2, 0, 1, 6, [(1, 1)], [(b"b", _delta(b"b", 2))]),
    )
    core = Cluster(4, 3)[3]
    core.receive(0, 2, Gossip(1, 1, True, [(1, 1), (2, 1)], [], [effect]))
    assert core.vector == {}
    assert core.status()["buffered_deltas"] == 1
    core.receive(0, 1, Gossip(1, 1, True, [(1, 1)], [], [cause]))
    assert core.vector == {1: 1, 2: 1}
    core.check()


def _delta(key: bytes, node: int) -> bytes:
    from comity.store.crdt.semantics import CrdtSemantics

    delta, _ = CrdtSemantics().mutate(payload_of(2, [[b"SET", key, b"v"]]), None, node, 1, 1, 0)
    assert delta is not None
    return delta


@pytest.mark.parametrize(
    "batch",
    [
        Batch(1, 1, 1, 0, [], [(b"k", b"x")]),
        Batch(0, 0, 1, 0, [], [(b"k", b"x")]),
        Batch(3, 0, 1, 0, [], [(b"k", b"x")]),
        Batch(1, 0, 1, 0, [], []),
        Batch(1, 0, 1, 0, [], [(b"k", b"x")]),
        Batch(1, 0, 1, 0, [], [(b"k", _delta(b"k", 1)), (b"k", _delta(b"k", 1))]),
    ],
)
def test_illegal_batches_are_counted_and_dropped(batch: Batch) -> None:
    core = Cluster(4, 3)[3]
    core.receive(0, 1, Gossip(1, 1, True, [], [], [batch]))
    assert core.vector == {}
    assert sum(core.report.dropped.values()) == 1
    core.check()


def test_messages_from_non_members_and_older_views_are_dropped() -> None:
    core = Cluster(4, 3)[3]
    core.receive(0, 9, Gossip(1, 1, True, []))
    core.receive(0, 1, Gossip(0, 1, True, []))
    core.receive(0, 1, "nonsense")
    assert sorted(core.report.dropped) == ["not a message of gossip", "not of this view", "of an older view"]


def test_tombstone_is_kept_until_partitioned_member_returns() -> None:
    cluster = ready()
    cluster.do(1, "SET", "k", "v")
    cluster.run(500 * MS)
    cluster.partition((1, 2), (3,))
    cluster.do(1, "DEL", "k")
    cluster.run(3000 * MS)
    status = cluster[1].status()
    assert status["tombstones"] == 1
    assert status["holding_up"] == [3]
    assert status["peers"]["3"]["lag_deltas"] == 1
    assert status["peers"]["3"]["lag_ms"] > 2000
    cluster.partition()
    cluster.run(3000 * MS)
    for number in (1, 2, 3):
        assert cluster[number].status()["tombstones"] == 0
        assert not [key for _, key, _ in cluster.nodes[number].disk.walk() if key[:1] in (b"k", b"d")]


def test_lagging_member_gets_full_state_and_keeps_its_own_writes() -> None:
    cluster = ready(options=TINY)
    cluster.partition((1, 2), (3,))
    cluster.do(3, "SET", "mine", "3")
    for number in range(40):
        cluster.do(1, "SET", f"key{number}", "v")
    assert cluster[1].status()["log_bytes"] < 1000, "the log is bounded"
    cluster.partition()
    cluster.run(5000 * MS)
    assert cluster[3].status()["transfers"] >= 1
    assert cluster.digest(1) == cluster.digest(2) == cluster.digest(3)
    assert len(cluster.digest(3)) == 41


def test_read_after_state_transfer_returns_token_covering_transferred_data() -> None:
    """The data may become durable before the version vector that covers it; a read then waits for
    the vector.
    """
    cluster = ready(options=TINY, sync_ms=20)
    cluster.partition((1, 2), (3,))
    for number in range(40):
        cluster.do(1, "SET", f"key{number}", "v")
    count = cluster[1].metadata.counter
    cluster.partition()
    core = cluster[3]
    while not core.report.counts.get("transfers") or core.incoming.transfer:
        cluster.run(MS // 10)
        assert cluster.now_ns < 60_000 * MS
    outcomes: list[Outcome] = []
    cluster.ask(3, [[b"GET", b"key0"]], outcomes.append, writes=False)
    cluster.run(100 * MS)
    assert dict(decode_token(token_of(outcomes[0])) or {})[1] >= count


def test_new_node_serves_only_after_state_transfer() -> None:
    cluster = ready(options=TINY)
    for number in range(20):
        cluster.do(1, "SET", f"key{number}", "v")
    cluster.add(4)
    cluster.issue_view(View(2, (1, 2, 3), (4,)))
    outcome = cluster.do(4, "GET", "key1", writes=False)
    assert isinstance(outcome, Refused)
    cluster.run(3000 * MS)
    assert [cluster[number].settled for number in (1, 2, 3, 4)] == [2] * 4
    cluster.issue_view(View(3, (1, 2, 3, 4)))
    cluster.run(500 * MS)
    assert cluster.read(4, "key7") == b"$1\r\nv\r\n"


def test_removed_node_does_not_block_tombstone_collection() -> None:
    cluster = ready()
    cluster.do(1, "SET", "k", "v")
    cluster.run(500 * MS)
    cluster.partition((1, 2), (3,))
    cluster.do(1, "DEL", "k")
    cluster.run(500 * MS)
    cluster.issue_view(View(2, (1, 2)), but=(3,))
    cluster.run(3000 * MS)
    assert cluster[1].status()["tombstones"] == 0
    assert cluster[1].settled == 2


def test_readded_node_discards_its_state_and_resurrects_no_keys() -> None:
    cluster = ready()
    cluster.do(3, "SET", "k", "v")
    cluster.run(500 * MS)
    cluster.partition((1, 2), (3,))
    cluster.do(1, "DEL", "k")
    cluster.do(3, "SET", "unseen", "v")
    cluster.issue_view(View(2, (1, 2)), but=(3,))
    cluster.run(3000 * MS)
    cluster.partition()
    cluster.issue_view(View(3, (1, 2, 3)))
    cluster.run(3000 * MS)
    core = cluster[3]
    assert core.membership.ready
    assert core.status()["discarded"] == 1, "its unreplicated write is discarded and reported"
    assert core.metadata.origin != 3, "its dots are never used twice"
    assert cluster.digest(1) == cluster.digest(2) == cluster.digest(3) == {}


def joined_by(node: int, cluster: Cluster, epoch: int) -> Cluster:
    cluster.add(node)
    for view in View(epoch, (1, 2, 3), (node,)), View(epoch + 1, (1, 2, 3, node)):
        cluster.issue_view(view)
        cluster.run(3000 * MS)
    return cluster


def test_session_waits_for_the_write_of_a_node_with_a_large_id() -> None:
    node = 167772165  # 10.0.0.5 as a number.
    cluster = joined_by(node, ready(), 2)
    cluster.partition((node,), (1, 2, 3))
    token = token_of(cluster.do(node, "SET", "k", "v"))
    assert isinstance(cluster.do(2, "GET", "k", writes=False, token=token), Refused)


def test_origin_of_a_readded_node_is_not_the_id_of_another() -> None:
    cluster, node = ready(), 3 << 24 | 3
    for view in View(2, (1, 2)), View(3, (1, 2, 3)):
        cluster.issue_view(view)
        cluster.run(3000 * MS)
    joined_by(node, cluster, 4)
    cluster.partition((node,), (1, 2, 3))
    cluster.do(3, "SET", "a", "v")
    cluster.do(node, "SET", "b", "v")
    cluster.partition()
    cluster.run(3000 * MS)
    assert [sorted(cluster.digest(each)) for each in (1, 3, node)] == [[b"a", b"b"]] * 3


def test_first_write_after_restart_depends_on_all_earlier_deliveries() -> None:
    """No earlier batch lists the deltas delivered between the last write and the crash as dependencies."""
    cluster = ready()
    cluster.do(1, "SET", "own", "1")
    cluster.do(3, "SET", "cause", "1")
    cluster.run(100 * MS)
    cluster.crash(1)
    cluster.restart(1)
    cluster.do(1, "SET", "effect", "1")
    assert cluster[1].logs.by_origin[1].entries[-1].batch.after == [(3, 1)]


def test_restarted_replica_resumes_from_durable_state() -> None:
    cluster = ready()
    for _ in range(5):
        cluster.do(1, "INCR", "k")
    cluster.crash(1)
    cluster.restart(1)
    assert cluster.read(1, "k") == b"$1\r\n5\r\n"
    cluster.do(1, "INCR", "k")
    cluster.run(2000 * MS)
    assert cluster.digest(3) == {b"k": b"6"}
    assert cluster[1].metadata.counter == 6


def test_idle_cluster_sends_few_messages() -> None:
    cluster = ready()
    cluster.run(3000 * MS)
    cluster.trace.clear()
    cluster.run(10_000 * MS)
    assert len(cluster.trace) <= 3 * 2 * 2 * 15, "about one request and reply per pair per second"
