"""The quorum core, one rule per test, on a reliable network and disks."""

from typing import Any

import pytest
from tests.unit.protocols.quorum.cluster import EPOCH_MS, MS, SECOND, Cluster
from tests.unit.protocols.quorum.random_runs import fast

from comity.protocols.quorum import preference
from comity.protocols.quorum.messages import CODEC, Agreed, Answer, Ask, Compare, Listing, Push, Store, Turn
from comity.protocols.quorum.versions import Copy, encode_copy
from comity.replica import (
    REASON_BUSY,
    REASON_INVALID,
    REASON_OVERLOADED,
    Answered,
    InvariantBroken,
    KeyOperation,
    Refused,
    Unknown,
    View,
)

FIVE = (1, 2, 3, 4, 5)


def rejection_detail(outcome: Any, reason: str = REASON_INVALID) -> str:
    assert isinstance(outcome, Refused), outcome
    assert outcome.reason == reason
    return outcome.detail


def reply(outcome: Any) -> bytes:
    assert isinstance(outcome, Answered), outcome
    return outcome.reply


@pytest.mark.parametrize("level", ["linearizable", "session", "eventual"])
def test_write_on_one_node_is_readable_on_another(level: str) -> None:
    cluster = Cluster(1, FIVE, fast(n=3))
    for number in FIVE:
        written = cluster.do(number, b"SET %d" % number, level=level)
        assert reply(written) == b"OK"
        other = FIVE[number % 5]
        assert reply(cluster.do(other, b"GET", level=level, token=written.token)) == b"=%d" % number


def test_delete_reports_existence_and_leaves_tombstone() -> None:
    cluster = Cluster(1)
    assert reply(cluster.do(1, b"DEL")) == b"0"
    cluster.do(1, b"SET a")
    assert reply(cluster.do(2, b"DEL")) == b"1"
    assert reply(cluster.do(3, b"DEL")) == b"0"
    assert reply(cluster.do(3, b"GET")) == b"nil"
    cluster.run(100 * MS)
    for node in cluster.nodes.values():
        assert node.core.copies.get(b"x").removed
        cell = node.disk.get(b"kx")
        assert cell is not None
        assert node.core.client_value(cell) is None


@pytest.mark.parametrize("level", ["linearizable", "session", "eventual"])
def test_read_modify_write_is_rejected_without_effect(level: str) -> None:
    cluster = Cluster(1)
    cluster.do(1, b"SET 1")
    assert "raft, paxos, chain or primary-backup" in rejection_detail(cluster.do(1, b"INCR", level=level))
    assert "cannot run atomically" in rejection_detail(cluster.do(2, b"SETXX 5", level=level))
    assert reply(cluster.do(3, b"GET")) == b"=1"


def test_unsupported_levels_are_rejected_with_alternatives() -> None:
    cluster = Cluster(1)
    for level in ("causal", "sequential"):
        assert "request linearizable (stronger)" in rejection_detail(cluster.do(1, b"GET", level=level))
    assert "R+W = 2 <= N = 3" in rejection_detail(Cluster(1, options=fast(r=1, w=1)).do(1, b"GET"))
    assert "siblings" in rejection_detail(Cluster(1, options=fast(conflicts="siblings")).do(1, b"GET"))
    sloppy = Cluster(1, options=fast(sloppy=True))
    assert "sloppy" in rejection_detail(sloppy.do(1, b"GET", level="session"))
    assert reply(sloppy.do(1, b"GET", level="eventual")) == b"nil"


def test_quorum_override_below_level_requirement_is_rejected() -> None:
    cluster = Cluster(1)
    assert "use a read quorum of 2" in rejection_detail(cluster.do(1, b"GET", read_quorum=1))
    assert "require 2" in rejection_detail(cluster.do(1, b"SET a", write_quorum=1))
    assert "cannot exceed" in rejection_detail(cluster.do(1, b"SET a", level="eventual", write_quorum=4))
    assert reply(cluster.do(1, b"SET a", write_quorum=3)) == b"OK"
    assert reply(cluster.do(1, b"GET", level="eventual", read_quorum=1)) == b"=a"


@pytest.mark.parametrize("token", [b"x", b"\xff" * 8, (1 << 61).to_bytes(8, "big")])
def test_malformed_token_is_rejected(token: bytes) -> None:
    assert "oken" in rejection_detail(Cluster(1).do(1, b"SET a", level="session", token=token))


def test_operations_above_pending_limit_are_rejected_as_overloaded() -> None:
    cluster = Cluster(1, options=fast(max_pending=2))
    found: list[Any] = []
    for _ in range(3):
        cluster.submit(
            1, KeyOperation(key=b"x", payload=b"GET", writes=False, level="eventual"), found.append
        )
    assert "2 requests are already pending" in rejection_detail(found[0], REASON_OVERLOADED)


def test_requests_are_rejected_before_first_view() -> None:
    cluster = Cluster(1, (1,), view=View(0, ()))
    assert "not known yet" in rejection_detail(cluster.do(1, b"GET"), REASON_BUSY)


def test_without_quorum_read_is_rejected_and_sent_write_is_unknown() -> None:
    cluster = Cluster(1)
    cluster.partition((1,), (2, 3))
    assert "1 of 2 answers" in rejection_detail(cluster.do(1, b"GET"), REASON_BUSY)
    assert "nothing was written" in rejection_detail(cluster.do(1, b"SET a"), REASON_BUSY)
    outcome = cluster.do(1, b"SET a", level="eventual")
    assert isinstance(outcome, Unknown)
    assert "1 of 2 acknowledgements" in outcome.reason


def test_read_writes_back_minority_value_before_replying() -> None:
    cluster = Cluster(1)
    copy = Copy(((9, EPOCH_MS * MS, (b"v",)),))
    cluster.nodes[2].core.copies.merge_in(cluster.now_ns, b"x", copy)
    cluster.partition((3,), (1, 2))
    assert reply(cluster.do(1, b"GET")) == b"=v"
    assert cluster.nodes[1].core.status()["counts"]["write_backs"] == 1
    assert cluster.values()[1] == b"v"


def test_stale_replicas_are_repaired_after_an_eventual_read() -> None:
    cluster = Cluster(1, options=fast(r=2, w=2, anti_entropy_ns=1000 * SECOND))
    copy = Copy(((9, EPOCH_MS * MS, (b"v",)),))
    cluster.nodes[2].core.copies.merge_in(cluster.now_ns, b"x", copy)
    cluster.do(1, b"GET", level="eventual", read_quorum=1)
    cluster.run(100 * MS)
    assert set(cluster.values().values()) == {b"v"}


def test_sloppy_write_stores_hint_and_hands_it_off() -> None:
    options = fast(n=3, w=3, sloppy=True, read_repair=False, anti_entropy_ns=1000 * SECOND)
    cluster = Cluster(1, FIVE, options)
    replicas = preference(b"x", FIVE)[:3]
    coordinator = preference(b"x", FIVE)[0]
    down = replicas[1]
    cluster.crash(down)
    assert reply(cluster.do(coordinator, b"SET a", level="eventual")) == b"OK"
    holding = [node for node in cluster.nodes.values() if node.core.hints.count]
    assert [node.number for node in holding] == [preference(b"x", FIVE)[3]]
    cluster.crash(holding[0].number)
    cluster.restart(holding[0].number)
    assert cluster.nodes[holding[0].number].core.hints.count == 1, "hints survive a crash"
    cluster.restart(down)
    cluster.run(SECOND)
    assert cluster.values()[down] == b"a"
    assert all(node.core.hints.count == node.core.hints.size_bytes == 0 for node in cluster.nodes.values())


def test_hints_are_bounded_and_expire() -> None:
    options = fast(n=3, w=1, sloppy=True, hint_entries=2, hint_expiry_ns=2 * SECOND)
    cluster = Cluster(1, (1, 2, 3, 4), options)
    core = cluster.nodes[4].core
    copy = Copy(((1, EPOCH_MS * MS, (b"v",)),))
    keys = [b"%d" % key for key in range(30) if preference(b"%d" % key, (1, 2, 3, 4))[3] == 4]
    stores = [Store(7, key, encode_copy(copy), 2) for key in keys[:3]]
    assert [core.replica.accept_store(cluster.now_ns, 1, store) for store in stores] == [True, True, False]
    assert core.status()["counts"]["hints_refused"] == 1
    cluster.end_turn(cluster.nodes[4])
    cluster.crash(2)
    cluster.run(3 * SECOND)
    assert core.hints.count == 0
    assert core.status()["counts"]["hints_expired"] == 2


def test_hints_expire_on_time_after_a_restart() -> None:
    cluster = Cluster(
        1, (1, 2, 3, 4), fast(n=3, w=1, sloppy=True, hint_expiry_ns=4 * SECOND, tombstone_grace_ns=4 * SECOND)
    )
    cluster.crash(2)
    cell = encode_copy(Copy(((1, EPOCH_MS * MS, (b"v",)),)))
    keys = [b"%d" % key for key in range(200) if preference(b"%d" % key, (1, 2, 3, 4))[3] == 4]
    for batch in (keys[:10], keys[10:20]):
        for key in batch:
            assert cluster.nodes[4].core.replica.accept_store(cluster.now_ns, 1, Store(7, key, cell, 2))
        cluster.end_turn(cluster.nodes[4])
        cluster.run(1500 * MS)
    cluster.crash(4)
    cluster.restart(4)
    hints = cluster.nodes[4].core.hints
    cluster.run(100 * MS)
    assert hints.count == 20
    cluster.run(1700 * MS)
    assert set(hints.by_target[2]) == set(keys[10:20])
    cluster.run(1500 * MS)
    assert hints.count == 0


def restarted_with_hints(down_ns: int = 0) -> tuple[Cluster, Any, list[bytes]]:
    """Return a cluster, the core of a node that has only begun to search for its hints, and their keys."""
    cluster = Cluster(1, (1, 2, 3, 4), fast(n=3, w=1, sloppy=True, hint_entries=20))
    cluster.crash(2)
    keys = [b"%d" % key for key in range(200) if preference(b"%d" % key, (1, 2, 3, 4))[3] == 4][:20]
    cell = encode_copy(Copy(((1, EPOCH_MS * MS, (b"new",)),)))
    for key in keys:
        assert cluster.nodes[4].core.replica.accept_store(cluster.now_ns, 1, Store(7, key, cell, 2))
    cluster.end_turn(cluster.nodes[4])
    cluster.run(500 * MS)
    cluster.crash(4)
    cluster.run(down_ns)
    cluster.restart(4)
    core = cluster.nodes[4].core
    assert core.status()["searching_for_hints"]
    assert core.hints.count <= core.options.build_keys
    return cluster, core, keys


def test_hints_not_found_yet_are_read_merged_and_later_delivered() -> None:
    cluster, core, keys = restarted_with_hints()
    older = encode_copy(Copy(((1, EPOCH_MS * MS - 1, (b"old",)),)))
    for key in keys:
        assert core.replica.accept_store(cluster.now_ns, 1, Store(8, key, older, 2))
        assert core.client_value(core.replica.read_copy(key, True)) == b"new"
    assert core.replica.accept_store(cluster.now_ns, 1, Store(9, keys[0], older, 3))  # The 21st.
    cluster.end_turn(cluster.nodes[4])
    cluster.run(50 * MS)
    assert not core.status()["searching_for_hints"]
    assert set(core.hints.by_target[2]) == set(keys)
    core.deep_check()
    cluster.restart(2)
    cluster.run(SECOND)
    assert core.hints.count == 0
    assert {cluster.nodes[2].core.copies.get(key).value for key in keys} == {b"new"}


def test_expired_hints_not_found_yet_are_not_read() -> None:
    _, core, keys = restarted_with_hints(down_ns=4 * SECOND)
    for key in set(keys).difference(core.hints.by_target.get(2, ())):
        assert core.replica.read_copy(key, True) is None


@pytest.mark.slow
def test_anti_entropy_brings_a_replica_that_missed_everything_up_to_date() -> None:
    cluster = Cluster(1, options=fast(merkle_depth=8, sync_keys=16))
    cluster.crash(3)
    for number in range(120):
        cluster.do(1 + number % 2, b"SET %d" % number, key=b"k%d" % number)
    cluster.restart(3)
    cluster.run(8 * SECOND)
    for node in cluster.nodes.values():
        node.core.deep_check()
        assert sum(node.core.copies.get(b"k%d" % key).value == b"%d" % key for key in range(120)) == 120
    moved = sum(node.core.report.counts.get("keys_moved", 0) for node in cluster.nodes.values())
    assert moved >= 120
    assert cluster.nodes[3].core.status()["staleness_ns"] < 2 * SECOND


def test_idle_anti_entropy_compares_only_merkle_roots() -> None:
    cluster = Cluster(1, options=fast())
    for number in range(20):
        cluster.do(1, b"SET v", key=b"k%d" % number)
    cluster.run(2 * SECOND)
    before = len(cluster.trace)
    cluster.run(2 * SECOND)
    messages = [CODEC.decode(data) for _, _, _, data in cluster.trace[before:]]
    assert messages
    assert not [message for message in messages if isinstance(message, (Listing, Push, Turn))]


def test_tombstones_are_collected_after_grace_once_all_replicas_have_them() -> None:
    cluster = Cluster(1, options=fast(tombstone_grace_ns=SECOND, hint_expiry_ns=SECOND))
    cluster.do(1, b"SET a")
    cluster.run(200 * MS)
    cluster.crash(3)
    cluster.do(1, b"DEL")
    cluster.run(5 * SECOND)
    assert cluster.nodes[1].core.status()["tombstones"] == 1, "one node has not received the delete"
    cluster.restart(3)
    cluster.run(5 * SECOND)
    for node in cluster.nodes.values():
        assert node.core.status()["tombstones"] == 0
        assert node.disk.get(b"kx") is None
        node.core.deep_check()
    assert reply(cluster.do(3, b"GET")) == b"nil"


def test_late_agreement_does_not_confirm_newer_anti_entropy_round() -> None:
    cluster = Cluster(1, options=fast(anti_entropy_ns=1000 * SECOND))
    replica = cluster.nodes[1].core
    began = cluster.now_ns
    replica.receive(began, 2, Compare(1, 77, 1, [1], [0]))
    # A restart forgets rounds; late copies of both messages arrive.
    replica.anti_entropy.inbound_rounds.clear()
    replica.receive(began + 5, 2, Compare(1, 77, 1, [1], [0]))
    first_name = replica.anti_entropy.inbound_rounds[2][2] - 1
    replica.receive(began + 6, 2, Agreed(1, 77, first_name))
    assert 2 not in replica.anti_entropy.synced_ns


def test_siblings_are_kept_until_a_write_has_seen_them() -> None:
    cluster = Cluster(1, options=fast(conflicts="siblings", r=1, w=1))
    cluster.partition((1,), (2, 3))
    cluster.do(1, b"SET a", level="eventual")
    cluster.do(2, b"SET b", level="eventual")
    cluster.partition()
    cluster.run(3 * SECOND)
    values, context = cluster.nodes[3].core.siblings(b"x")
    assert values == (b"b", b"a")
    assert context.nodes() == (1, 2)
    assert reply(cluster.do(3, b"GET", level="eventual")) == b"=b"
    cluster.do(3, b"SET c", level="eventual")
    cluster.run(3 * SECOND)
    assert all(node.core.siblings(b"x")[0] == (b"c",) for node in cluster.nodes.values())


def test_view_change_migrates_keys_and_then_settles() -> None:
    cluster = Cluster(1, (1, 2, 3, 4, 5, 6), fast(), view=View(1, (1, 2, 3)))
    for number in range(30):
        cluster.do(4, b"SET %d" % number, key=b"k%d" % number)
    for number in cluster.nodes:
        cluster.deliver_view(number, View(2, (4, 5, 6), outgoing=(1, 2, 3)))
    assert cluster.nodes[1].core.settled == 1
    cluster.run(4 * SECOND)
    assert all(node.core.settled == 2 for node in cluster.nodes.values())
    for number in cluster.nodes:
        cluster.deliver_view(number, View(3, (4, 5, 6)))
    for number in (1, 2, 3):
        cluster.crash(number)
    for number in range(30):
        assert reply(cluster.do(5, b"GET", key=b"k%d" % number)) == b"=%d" % number
    for number in (1, 2, 3):
        cluster.restart(number)
    cluster.run(5 * SECOND)
    assert all(len(cluster.nodes[number].core.copies.stray_keys) == 0 for number in (1, 2, 3))
    assert not [key for _, key, _ in cluster.nodes[1].disk.walk() if key[:1] == b"k"]


def test_adopted_view_survives_crash_and_older_views_are_dropped() -> None:
    cluster = Cluster(1)
    cluster.deliver_view(1, View(4, (1, 2, 3)))
    cluster.run(20 * MS)
    cluster.crash(1)
    cluster.restart(1)
    core = cluster.nodes[1].core
    assert core.current.epoch == 4
    core.receive(cluster.now_ns, 2, Turn(1, [Ask(5, b"x", True)]))
    assert core.report.dropped == {"an older view": 1}
    core.view(cluster.now_ns, View(3, (1,)))
    assert core.current.epoch == 4


def answers(cluster: Cluster) -> list[tuple[int, Answer]]:
    """Return the (epoch, answer) pairs that node 1 has sent."""
    sent = [CODEC.decode(data) for _, sender, _, data in cluster.trace if sender == 1]
    return [(turn.epoch, answer) for turn in sent if isinstance(turn, Turn) for answer in turn.answers]


def test_request_from_future_view_is_answered_once_view_arrives() -> None:
    cluster = Cluster(1)
    cluster.receive(1, 2, Turn(9, [Ask(5, b"x", True)]))
    cluster.run(20 * MS)
    assert not answers(cluster)
    cluster.deliver_view(1, View(9, (1, 2, 3)))
    cluster.run(20 * MS)
    assert answers(cluster) == [(9, Answer(5, None))]


GOOD = encode_copy(Copy(((1, EPOCH_MS * MS, (b"v",)),)))


@pytest.mark.parametrize(
    "message",
    [
        "nonsense",
        Turn(1, [], [Store(1, b"x", b"garbage")]),
        Turn(1, [], [Store(1, b"x", encode_copy(Copy()))]),
        Turn(1, [], [Store(1, b"x", encode_copy(Copy(((1, 5, ()),))))]),
        Turn(1, [], [Store(1, b"x", GOOD, 2)]),
        Turn(1, [], [Store(1, b"x", GOOD, 77)]),
        Compare(1, 1, 1, [1, 2], [0]),
        Compare(1, 1, 1, [0], [0]),
        Compare(1, 1, 1, [1 << 40], [0]),
        Listing(1, 1, 1, 5, 4, [], []),
        Listing(1, 1, 1, 0, 4, [b"x"], []),
        Push(1, 1, 1, [b"x"], []),
        Push(1, 1, 1, [b"x"], [b"garbage"]),
    ],
    ids=str,
)
def test_illegal_messages_are_counted_and_dropped(message: Any) -> None:
    cluster = Cluster(1)
    core = cluster.nodes[1].core
    core.receive(cluster.now_ns, 2, message)
    assert sum(core.report.dropped.values()) == 1
    core.check()
    assert core.copies.get(b"x") == Copy()


def test_unsolicited_replies_and_invalid_senders_are_harmless() -> None:
    cluster = Cluster(1)
    core = cluster.nodes[1].core
    core.receive(cluster.now_ns, 2, Turn(1, [], [], [Answer(123, b"garbage")], [123]))
    core.receive(cluster.now_ns, 1, Turn(1))
    core.receive(cluster.now_ns, 0, Turn(1))
    assert core.report.dropped == {"impossible sender": 2}
    core.deep_check()


def test_broken_invariant_stops_the_replica() -> None:
    cluster = Cluster(1)
    core = cluster.nodes[1].core
    with pytest.raises(InvariantBroken, match="writes were synced"):
        core.persisted(cluster.now_ns, 99)
    core.hints.count = 5
    with pytest.raises(InvariantBroken, match="5 hints"):
        core.check()


def test_turn_sends_one_message_per_peer() -> None:
    cluster = Cluster(1)
    cluster.run(50 * MS)
    node = cluster.nodes[1]
    for request in range(1000, 1050):
        operation = KeyOperation(key=b"%d" % request, payload=b"SET a", writes=True, level="linearizable")
        node.core.execute(cluster.now_ns, request, operation)
    effects = node.core.take(cluster.now_ns)
    assert sorted(send.peer for send in (*effects.send, *effects.send_durable)) == [2, 3]
