"""The CASPaxos core, one rule per test."""

from typing import Any

import msgspec
import pytest
from tests.unit.protocols.paxos.cluster import MS, Cluster, MemoryCells
from tests.unit.protocols.paxos.semantics import Commands, command, result

from comity.protocols.paxos import PROTOCOL, PaxosCore, PaxosOptions
from comity.protocols.paxos.messages import (
    Accept,
    Accepted,
    Answers,
    Asks,
    Conflict,
    Erase,
    Prepare,
    Promised,
    Stale,
)
from comity.protocols.paxos.registers import Register, decode_acceptance, encode_register
from comity.replica import (
    Answered,
    CoreContext,
    KeyOperation,
    Members,
    Outcome,
    Refused,
    SeededRng,
    Unknown,
    UnusableRecord,
    View,
)

KEY = b"a"


def standalone_core(cells: MemoryCells | None = None, node: int = 1, **options: Any) -> PaxosCore:
    """Return one replica of the group 1-3. The test acts as its peers and its disk."""
    context = CoreContext(
        node=node,
        group="g",
        members=Members(voters=()),
        stream=lambda label: SeededRng(1, label),
        note=lambda event, **fields: None,
        view=View(1, (1, 2, 3)),
    )
    core = PaxosCore(context, PaxosOptions(**options), cells or MemoryCells(), Commands())
    core.start(0)
    core.take(0)
    core.persisted(0, 1)
    return core


def do(core: PaxosCore, request: int, *payload: Any, writes: bool = True, key: bytes = KEY) -> None:
    operation = KeyOperation(key=key, payload=command(*payload), writes=writes, level="linearizable")
    core.execute(0, request, operation)


def replies(effects: Any) -> dict[int, Outcome]:
    return {reply.request: reply.outcome for reply in effects.reply}


def ask(cluster: Cluster, number: int, *payload: Any, key: bytes = KEY, **how: Any) -> Any:
    outcome = cluster.ask(number, key, command(*payload), **how)
    assert isinstance(outcome, Answered), outcome
    return result(outcome.reply)


def read(cluster: Cluster, number: int, key: bytes = KEY) -> Any:
    return ask(cluster, number, "GET", key=key, writes=False)


# -- rounds


def test_repeated_write_by_same_proposer_takes_one_round_trip() -> None:
    cluster = Cluster(1)
    ask(cluster, 1, "SET", "1")
    for number in range(2, 6):
        assert ask(cluster, 1, "INCR") == number
    counts = cluster[1].status()["counts"]
    assert counts["two_round_trips"] == 1
    assert counts["one_round_trip"] == 4


def test_any_replica_takes_over_a_key_with_one_more_round_trip() -> None:
    cluster = Cluster(1)
    ask(cluster, 1, "SET", "1")
    cluster.run(20 * MS)
    assert ask(cluster, 2, "INCR") == 2
    # Node 1's cached promise was superseded: one conflict, no lost update.
    assert ask(cluster, 1, "INCR") == 3
    assert read(cluster, 3) == "3"
    assert cluster[2].report.counts.get("conflicts", 0) == 0


def test_queued_operations_on_one_key_are_batched_in_order() -> None:
    cluster = Cluster(1)
    outcomes: list[Outcome] = []
    for _ in range(50):
        cluster.execute(1, KEY, command("INCR"), outcomes.append)
    cluster.run(100 * MS)
    assert [result(outcome.reply) for outcome in outcomes if isinstance(outcome, Answered)] == list(
        range(1, 51)
    )
    assert cluster[1].status()["rounds"] <= 3


def test_all_keys_of_a_turn_go_in_one_message_to_each_peer() -> None:
    core = standalone_core()
    for number in range(20):
        do(core, number, "INCR", key=b"%d" % number)
    effects = core.take(0)
    assert [send.peer for send in effects.send] == [2, 3]
    assert all(len(send.message.items) == 20 for send in effects.send)
    assert effects.send[0].message is effects.send[1].message


def test_message_size_is_limited_by_max_message_items() -> None:
    core = standalone_core(max_message_items=8)
    for number in range(20):
        do(core, number, "INCR", key=b"%d" % number)
    sizes = [len(send.message.items) for send in core.take(0).send if send.peer == 2]
    assert sizes == [8, 8, 4]


def test_operations_above_waiting_limit_are_rejected() -> None:
    core = standalone_core(max_waiting=4, max_round_operations=4)
    for request in range(6):
        do(core, request, "INCR")
    outcomes = replies(core.take(0))
    assert sorted(outcomes) == [4, 5]
    assert all(isinstance(o, Refused) and o.reason == "overloaded" for o in outcomes.values())


@pytest.mark.slow
def test_duelling_proposers_all_complete() -> None:
    for seed in range(10):
        duel(Cluster(seed))


def duel(cluster: Cluster) -> None:
    outcomes: list[Outcome] = []
    for _ in range(10):
        for number in (1, 2, 3):
            cluster.execute(number, KEY, command("INCR"), outcomes.append, deadline_ns=5_000 * MS)
        cluster.run(2 * MS)
    assert cluster.run(5_000 * MS, lambda: len(outcomes) == 30)
    got = sorted(result(outcome.reply) for outcome in outcomes if isinstance(outcome, Answered))
    assert got == list(range(1, 31))


def test_back_off_is_random_grows_and_is_bounded() -> None:
    core = standalone_core(backoff_ns=4 * MS, backoff_max_ns=32 * MS)
    drawn = [core.proposers.backoff_ns(losses) for losses in range(1, 40)]
    assert all(MS <= drawn_ns <= 32 * MS for drawn_ns in drawn)
    assert max(drawn[:1]) <= 4 * MS
    assert len(set(drawn[10:])) > 5


# -- durability


def test_promise_is_sent_only_once_durable() -> None:
    core = standalone_core()
    core.receive(0, 2, Asks(1, 0, [Prepare(KEY, 5)]))
    effects = core.take(0)
    assert not effects.send
    assert isinstance(effects.send_durable[0].message.items[0], Promised)


def test_own_acceptance_counts_only_when_it_is_durable() -> None:
    core = standalone_core()
    do(core, 1, "SET", "x")
    prepare = core.take(0).send[0].message.items[0]
    core.receive(0, 2, Answers(1, 0, [Promised(KEY, prepare.counter, (0, 0), None)]))
    assert not core.take(0).send  # Its own promise is not durable yet.
    core.persisted(0, 2)
    assert isinstance(core.take(0).send[0].message.items[0], Accept)


def test_ballots_are_reserved_durably_and_never_reused() -> None:
    disk = MemoryCells()
    context_core = PaxosCore(
        CoreContext(
            node=1,
            group="g",
            members=Members(voters=()),
            stream=lambda label: SeededRng(1, label),
            note=lambda event, **fields: None,
            view=View(1, (1, 2, 3)),
        ),
        PaxosOptions(),
        disk,
        Commands(),
    )
    context_core.start(0)
    do(context_core, 1, "INCR")
    effects = context_core.take(0)
    assert not effects.send  # the bound is not durable yet
    first = effects.send_durable[0].message.items[0].counter
    again = standalone_core(disk)
    do(again, 1, "INCR")
    assert again.take(0).send[0].message.items[0].counter > first + 1_000


def test_unreadable_metadata_raises() -> None:
    disk = MemoryCells()
    disk.put(b"b", b"\xc1")
    with pytest.raises(UnusableRecord, match="cannot be read"):
        standalone_core(disk)


# -- exactly once


def start_accept_phase(core: PaxosCore) -> Accept:
    """Advance request 1 (an INCR) to the accept phase and leave the Accept unanswered."""
    do(core, 1, "INCR")
    prepare = core.take(0).send[0].message.items[0]
    for peer in (2, 3):
        core.receive(0, peer, Answers(1, 0, [Promised(KEY, prepare.counter, (0, 0), None)]))
    accept = core.take(0).send[0].message.items[0]
    assert isinstance(accept, Accept)
    return accept


def lose(core: PaxosCore, counter: int, *, clean: bool) -> Prepare:
    """Have both peers reject the ballot; return the Prepare that the core sends after its backoff."""
    for peer in (2, 3):
        core.receive(0, peer, Answers(1, 0, [Conflict(KEY, counter, (counter + 50, 2), clean)]))
    core.take(0)
    core.wake(500 * MS)
    prepare = core.take(500 * MS).send[0].message.items[-1]
    assert isinstance(prepare, Prepare)
    return prepare


def test_rejected_ballot_is_retried_without_waiting_for_silent_acceptor() -> None:
    """One peer rejects and the other never replies; waiting for it would last until the request deadline."""
    core = standalone_core()
    accept = start_accept_phase(core)
    core.receive(0, 2, Answers(1, 0, [Conflict(KEY, accept.counter, (accept.counter + 50, 2), False)]))
    core.take(0)
    core.wake(core.deadline_ns)
    core.take(core.deadline_ns)
    core.wake(500 * MS)
    prepare = core.take(1_000 * MS).send[0].message.items[-1]
    assert isinstance(prepare, Prepare)
    assert prepare.counter > accept.counter + 50


def test_increment_found_in_the_register_is_not_applied_again() -> None:
    core = standalone_core()
    accept = start_accept_phase(core)
    prepare = lose(core, accept.counter, clean=False)
    found = Promised(KEY, prepare.counter, (accept.counter, 1), accept.value)
    for peer in (2, 3):
        core.receive(0, peer, Answers(1, 0, [found]))
    again = core.take(0).send[0].message.items[0]
    assert msgspec.msgpack.decode(again.value)[0] == b"1"


def test_increment_that_others_built_on_is_not_applied_again() -> None:
    core = standalone_core()
    accept = start_accept_phase(core)
    prepare = lose(core, accept.counter, clean=False)
    later = encode_register(Register(b"7", ((1, accept.counter), (2, accept.counter + 50))))
    for peer in (2, 3):
        found = Promised(KEY, prepare.counter, (accept.counter + 50, 2), later)
        core.receive(0, peer, Answers(1, 0, [found]))
    again = core.take(0).send[0].message.items[0]
    assert msgspec.msgpack.decode(again.value)[0] == b"7"
    core.persisted(0, core.disk.written)


def test_increment_missing_from_register_is_applied_to_current_value() -> None:
    core = standalone_core()
    accept = start_accept_phase(core)
    prepare = lose(core, accept.counter, clean=False)
    other = encode_register(Register(b"7", ((2, accept.counter + 50),)))
    for peer in (2, 3):
        found = Promised(KEY, prepare.counter, (accept.counter + 50, 2), other)
        core.receive(0, peer, Answers(1, 0, [found]))
    again = core.take(0).send[0].message.items[0]
    assert msgspec.msgpack.decode(again.value)[0] == b"8"


def test_increment_is_deduplicated_across_several_lost_rounds() -> None:
    core = standalone_core()
    first = start_accept_phase(core)
    prepare = lose(core, first.counter, clean=False)
    for peer in (2, 3):  # No acceptor in this quorum has the first value.
        core.receive(0, peer, Answers(1, 0, [Promised(KEY, prepare.counter, (0, 0), None)]))
    second = core.take(0).send[0].message.items[0]
    prepare = lose(core, second.counter, clean=False)
    for peer in (2, 3):  # The next quorum returns the first value after all.
        core.receive(
            0, peer, Answers(1, 0, [Promised(KEY, prepare.counter, (first.counter, 1), first.value)])
        )
    third = core.take(0).send[0].message.items[0]
    assert msgspec.msgpack.decode(third.value)[0] == b"1"


def test_request_abandoned_before_accept_fails_definitely() -> None:
    core = standalone_core()
    do(core, 1, "INCR")
    core.take(0)
    assert isinstance(core.abandon(0, 1), Refused)


def test_request_abandoned_after_accept_has_unknown_outcome() -> None:
    core = standalone_core()
    start_accept_phase(core)
    assert isinstance(core.abandon(0, 1), Unknown)


def test_request_abandoned_after_clean_rejection_by_all_acceptors_fails_definitely() -> None:
    core = standalone_core()
    do(core, 1, "INCR")
    prepare = core.take(0).send[0].message.items[0]
    # Its own acceptor promises a higher ballot.
    core.receive(0, 3, Asks(1, 0, [Prepare(KEY, prepare.counter + 5)]))
    for peer in (2, 3):
        core.receive(0, peer, Answers(1, 0, [Promised(KEY, prepare.counter, (0, 0), None)]))
    accept = core.take(0).send[0].message.items[0]
    core.persisted(0, core.disk.written)
    for peer in (2, 3):
        core.receive(0, peer, Answers(1, 0, [Conflict(KEY, accept.counter, (accept.counter + 50, 2), True)]))
    core.take(0)
    core.persisted(0, core.disk.written)
    assert isinstance(core.abandon(0, 1), Refused)


def test_rejection_that_may_hide_acceptance_leaves_outcome_unknown() -> None:
    core = standalone_core()
    accept = start_accept_phase(core)
    for peer in (2, 3):
        core.receive(0, peer, Answers(1, 0, [Conflict(KEY, accept.counter, (accept.counter + 50, 2), False)]))
    core.take(0)
    assert isinstance(core.abandon(0, 1), Unknown)


def change_view_during_accept(core: PaxosCore, view: View) -> None:
    """Deliver a view while an INCR is undecided, then have two peers promise with no accepted value."""
    accept = start_accept_phase(core)
    core.view(0, view)
    prepare = core.take(0).send[0].message.items[-1]
    assert prepare.counter > accept.counter
    for peer in (2, 3):
        core.receive(0, peer, Answers(view.epoch, 0, [Promised(KEY, prepare.counter, (0, 0), None)]))


@pytest.mark.parametrize("view", [View(2, (1, 2, 3), outgoing=(1, 2, 3)), View(3, (1, 2, 3))])
def test_pending_write_is_unknown_if_membership_may_have_changed(view: View) -> None:
    core = standalone_core()
    change_view_during_accept(core, view)
    assert isinstance(replies(core.take(0))[1], Unknown)


def test_pending_write_completes_in_next_view_with_same_members() -> None:
    core = standalone_core()
    change_view_during_accept(core, View(2, (1, 2, 3)))
    accept = core.take(0).send[0].message.items[0]
    assert isinstance(accept, Accept)
    core.persisted(0, core.disk.written)
    for peer in (2, 3):
        core.receive(0, peer, Answers(2, 0, [Accepted(KEY, accept.counter, True)]))
    answer = replies(core.take(0))[1]
    assert isinstance(answer, Answered)
    assert result(answer.reply) == 1


# -- reads


def test_read_of_idle_key_writes_nothing() -> None:
    cluster = Cluster(1)
    ask(cluster, 1, "SET", "1")
    cluster.run(50 * MS)
    written = [node.disk.written for node in cluster.nodes.values()]
    assert read(cluster, 2) == "1"
    assert [node.disk.written for node in cluster.nodes.values()] == written


def test_read_of_missing_key_stores_nothing() -> None:
    cluster = Cluster(1)
    assert read(cluster, 2, key=b"nothing") is None
    assert not any(node.disk.client_keys() for node in cluster.nodes.values())


def test_read_that_sees_different_ballots_completes_a_write_round() -> None:
    cluster = Cluster(1)
    ask(cluster, 1, "SET", "1")
    cluster.isolate(3)
    ask(cluster, 1, "SET", "2")
    cluster.partition()
    cluster.crash(1)
    assert read(cluster, 2) == "2"
    assert cluster[2].report.counts["identity_reads"] == 1
    assert read(cluster, 3) == "2"


def test_read_that_modifies_value_is_replicated() -> None:
    cluster = Cluster(1)
    ask(cluster, 1, "SET", "1")
    cluster.run(20 * MS)
    assert ask(cluster, 2, "READ_ONCE", writes=False) == "1"
    assert read(cluster, 3) is None


def test_reads_of_one_turn_share_one_query() -> None:
    core = standalone_core()
    for request in range(5):
        do(core, request, "GET", writes=False)
    assert [len(send.message.items) for send in core.take(0).send] == [1, 1]


# -- removal


def holding(cluster: Cluster) -> list[int]:
    return [number for number, node in cluster.nodes.items() if KEY in node.disk.client_keys()]


def test_deleted_key_is_garbage_collected_on_all_replicas() -> None:
    cluster = Cluster(1)
    ask(cluster, 1, "SET", "1")
    assert ask(cluster, 2, "DEL") == 1
    assert cluster[2].status()["tombstones"] == 1
    assert cluster.run(500 * MS, lambda: not holding(cluster))
    cluster.run(10 * MS)
    assert cluster[2].status()["tombstones"] == 0
    assert read(cluster, 3) is None
    assert ask(cluster, 1, "INCR") == 1


def test_tombstone_is_kept_while_a_node_is_down() -> None:
    cluster = Cluster(1)
    ask(cluster, 1, "SET", "1")
    cluster.crash(3, keep=99)
    ask(cluster, 1, "DEL")
    cluster.run(1_000 * MS)
    assert holding(cluster) == [1, 2, 3]
    assert read(cluster, 2) is None
    cluster.restart(3)
    assert cluster.run(3_000 * MS, lambda: not holding(cluster))


def test_late_accept_for_collected_register_is_rejected() -> None:
    cluster = Cluster(1)
    ask(cluster, 1, "SET", "1")
    ask(cluster, 1, "DEL")
    cluster.run(500 * MS, lambda: not holding(cluster))
    late = Asks(1, 0, [Accept(KEY, 1, 0, encode_register(Register(b"1")))])
    cluster[3].receive(cluster.now_ns, 1, late)
    cluster.end_turn(cluster.nodes[3])
    assert not holding(cluster)


def test_rewritten_register_is_not_erased() -> None:
    cluster = Cluster(1)
    ask(cluster, 1, "SET", "1")
    ask(cluster, 1, "DEL")
    tombstone = decode_acceptance(cluster.nodes[2].disk.get(b"k" + KEY) or b"")
    ask(cluster, 2, "SET", "2")
    cluster[2].receive(cluster.now_ns, 1, Asks(1, 0, [Erase(KEY, tombstone.accepted)]))
    cluster.end_turn(cluster.nodes[2])
    assert read(cluster, 2) == "2"


def test_tombstones_of_crashed_proposer_are_collected() -> None:
    cluster = Cluster(1)
    ask(cluster, 1, "SET", "1")
    ask(cluster, 1, "DEL")
    cluster.crash(1, keep=99)
    cluster.restart(1)
    assert cluster.run(3_000 * MS, lambda: not holding(cluster))


def test_remembered_tombstones_are_bounded() -> None:
    options = PaxosOptions(max_tombstones=4, collect_window=2, collect_ns=20 * MS, sweep_ns=10 * MS)
    cluster = Cluster(1, options=options)
    for number in range(12):
        ask(cluster, 1, "SET", "1", key=b"%d" % number)
        ask(cluster, 1, "DEL", key=b"%d" % number)
        assert len(cluster[1].collector.tombstones) <= 4

    def left() -> bool:
        return any(node.disk.client_keys() for node in cluster.nodes.values())

    assert cluster.run(10_000 * MS, lambda: not left())


# -- views


def move(cluster: Cluster, nodes: tuple[int, ...]) -> None:
    """Change the membership as the metadata group does: issue a joint view, wait, then issue the
    final view.
    """
    view = cluster.latest
    cluster.issue_view_with_delays(View(view.epoch + 1, nodes, outgoing=view.nodes))
    assert cluster.run(3_000 * MS, cluster.has_settled)
    cluster.issue_view_with_delays(View(view.epoch + 2, nodes))
    cluster.run(20 * MS)


@pytest.mark.slow
def test_keys_migrate_to_disjoint_replica_set() -> None:
    cluster = Cluster(1, 6, view=View(1, (1, 2, 3)))
    for number in range(30):
        ask(cluster, 1, "SET", str(number), key=b"%d" % number)
    move(cluster, (4, 5, 6))
    for number in (1, 2, 3):
        cluster.crash(number)
    for number in range(30):
        assert read(cluster, 5, key=b"%d" % number) == str(number)


def test_key_migration_is_limited_by_move_window() -> None:
    cluster = Cluster(1, 4, view=View(1, (1, 2, 3)))
    for number in range(30):
        ask(cluster, 1, "SET", str(number), key=b"%d" % number)
    peak = 0

    def settled() -> bool:
        nonlocal peak
        for number in cluster.up():
            move = cluster[number].reconfigurer.migration
            peak = max(peak, len(move.inflight) if move is not None else 0)
        return cluster.has_settled()

    cluster.issue_view_with_delays(View(2, (1, 2, 4), outgoing=(1, 2, 3)))
    assert cluster.run(3_000 * MS, settled)
    assert peak == cluster.options.move_window == 4


def test_joint_view_requires_both_majorities() -> None:
    cluster = Cluster(1, 5, view=View(1, (1, 2, 3)))
    ask(cluster, 1, "SET", "1")
    cluster.issue_view_with_delays(View(2, (3, 4, 5), outgoing=(1, 2, 3)))
    cluster.run(20 * MS)
    for number in (1, 2):
        cluster.crash(number)
    assert not isinstance(cluster.ask(3, KEY, command("SET", "2")), Answered)


def test_message_from_older_view_gets_only_stale_reply() -> None:
    core = standalone_core()
    core.view(0, View(5, (1, 2, 3)))
    core.take(0)
    core.receive(0, 2, Asks(1, 0, [Prepare(KEY, 5)]))
    effects = core.take(0)
    assert [send.message for send in effects.send] == [Stale(5)]
    assert not effects.write
    assert not effects.send_durable


def test_acceptor_outside_the_view_answers_nothing() -> None:
    core = standalone_core(node=4)
    core.receive(0, 2, Asks(1, 0, [Prepare(KEY, 5)]))
    effects = core.take(0)
    assert not effects.send
    assert not effects.send_durable


def test_epoch_survives_a_crash() -> None:
    cluster = Cluster(1)
    cluster.issue_view_with_delays(View(7, (1, 2, 3)))
    cluster.run(20 * MS)
    cluster.latest = View(0, ())  # The metadata group is unreachable.
    cluster.crash(1)
    cluster.restart(1)
    assert cluster[1].current == View(7, (1, 2, 3))


def test_readded_replica_drops_keys_deleted_in_its_absence() -> None:
    cluster = Cluster(1, 4, view=View(1, (1, 2, 3)))
    ask(cluster, 1, "SET", "1")
    cluster.run(20 * MS)
    move(cluster, (1, 2, 4))
    ask(cluster, 1, "DEL")
    cluster.run(500 * MS, lambda: holding(cluster) == [3])
    assert holding(cluster) == [3]
    move(cluster, (1, 2, 3))
    assert holding(cluster) == []
    assert read(cluster, 3) is None


def test_older_view_is_ignored() -> None:
    cluster = Cluster(1)
    cluster.deliver_view(1, View(0, (9,)))
    assert cluster[1].current.epoch == 1


# -- illegal input


@pytest.mark.parametrize(
    "message",
    [
        "nonsense",
        Asks(1, 0, [Accept(KEY, 5, 3, encode_register(Register(b"1")))]),
        Asks(1, 0, [Accept(KEY, 5, 0, b"\xc1 no register")]),
    ],
)
def test_illegal_messages_are_counted_and_dropped(message: Any) -> None:
    core = standalone_core()
    core.receive(0, 2, message)
    effects = core.take(0)
    assert not effects.send_durable
    assert sum(core.report.dropped.values()) == 1
    core.check()


@pytest.mark.parametrize("sender", [0, 1, 9])
def test_messages_from_invalid_senders_are_dropped(sender: int) -> None:
    core = standalone_core()
    core.receive(0, sender, Asks(1, 0, [Prepare(KEY, 5)]))
    assert sum(core.report.dropped.values()) == 1


# -- availability and status


def test_single_replica_serves_all_operations() -> None:
    cluster = Cluster(1, 1)
    assert ask(cluster, 1, "INCR") == 1
    assert ask(cluster, 1, "INCR") == 2
    assert read(cluster, 1) == "2"
    assert ask(cluster, 1, "DEL") == 1
    assert cluster.run(500 * MS, lambda: not holding(cluster))


def test_crash_of_any_one_node_causes_no_unavailability() -> None:
    cluster = Cluster(1)
    ask(cluster, 1, "SET", "1")
    for number in (1, 2, 3):
        cluster.crash(number)
        other = number % 3 + 1
        before_ns = cluster.now_ns
        ask(cluster, other, "INCR")
        assert cluster.now_ns - before_ns < 20 * MS
        cluster.restart(number)
        cluster.run(20 * MS)


def test_client_value_is_decoded_from_stored_record() -> None:
    cluster = Cluster(1)
    ask(cluster, 1, "SET", "1")
    assert cluster[1].client_value(cluster.nodes[1].disk.get(b"k" + KEY) or b"") == b"1"
    ask(cluster, 1, "DEL")
    assert cluster[1].client_value(cluster.nodes[1].disk.get(b"k" + KEY) or b"") is None


def test_status_is_json_serializable() -> None:
    cluster = Cluster(1)
    ask(cluster, 1, "SET", "1")
    status = msgspec.json.decode(msgspec.json.encode(cluster[1].status()))
    assert status["role"] == "replica"
    assert {"rounds", "one_round_trip_share", "conflicts", "backoffs", "tombstones", "waiting"} <= set(status)


def test_idle_replica_has_no_pending_work() -> None:
    cluster = Cluster(1)
    ask(cluster, 1, "SET", "1")
    cluster.run(5_000 * MS)
    assert not cluster.events
    assert not any(cluster[number].busy for number in (1, 2, 3))


def test_protocol_declares_name_and_semantics() -> None:
    assert PROTOCOL.name == "paxos"
    assert PROTOCOL.semantics == "register"
