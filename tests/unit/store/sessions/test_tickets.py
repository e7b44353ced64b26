"""The log records the replies of a proxied request, and executes nothing of it once it is settled."""

from comity.store.commands.settlement import RELEASE, SETTLE, settled_replies
from comity.store.engines.memory import MemoryEngine
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import TicketRecord, encode_batch, encode_proposal
from comity.store.scripts.effects import encode_effects
from comity.store.sessions.tickets import FENCED, UNKNOWN_REPLY

INCR, SETTLE_FIRST = [b"INCR", b"n"], [SETTLE, b"channel", b"1"]


def record(at=0, count=1, position=0, replies=(), sequence=1):
    return TicketRecord(b"channel", sequence, at, count, position, list(replies))


def apply(machine, commands, *records, now_ms=1000):
    index = machine.applied + 1
    batch = encode_batch(1, 1, index, 0, 2, commands, ticket_records=records)
    return machine.apply(index, 1, encode_proposal(now_ms, [batch]))[0].replies


def settle(machine):
    return settled_replies(apply(machine, [SETTLE_FIRST])[0])


def test_settling_fences_the_rest_of_a_request_also_after_a_restart():
    machine = StateMachine(1, MemoryEngine())
    first, settled, second = apply(machine, [INCR, SETTLE_FIRST, INCR], record(), record(at=2, position=1))
    assert (settled_replies(settled), second) == ([first], FENCED)
    job = machine.begin_flush()
    job.run()
    machine.end_flush(job)
    machine = StateMachine(1, machine.engine)
    assert apply(machine, [INCR], record(position=1)) == [FENCED]
    assert settle(machine) == [b":1\r\n"]


def test_next_ticket_of_a_channel_fences_the_earlier_one_and_ignores_its_settlement():
    machine = StateMachine(1, MemoryEngine())
    assert apply(machine, [INCR, INCR], record(sequence=2), record(at=1)) == [b":1\r\n", FENCED]
    assert settle(machine) is None
    assert apply(machine, [INCR], record(sequence=2, position=1)) == [b":2\r\n"]


def test_reply_of_a_script_counts_only_if_it_commits():
    machine = StateMachine(1, MemoryEngine())
    apply(machine, [encode_effects([(b"n", 99, 0)], [INCR], 0)], record(count=0, replies=[b"+stale\r\n"]))
    apply(machine, [encode_effects([], [INCR], 0)], record(count=0, replies=[b"+current\r\n"]))
    assert settle(machine) == [b"+current\r\n"]


def test_proxy_without_room_waits_for_a_release_or_for_its_replies_to_age_and_holds_up_no_other():
    limits = StoreLimits(replicated=ReplicatedLimits(clients_answer_bytes=3000))
    machine = StateMachine(1, MemoryEngine(), limits=limits)
    apply(machine, [[b"RPUSH", b"jobs", *[bytes(2000)] * 9]])

    def pops(channel, sequence=1, now_ms=1000):
        ticket = TicketRecord(channel, sequence, 0, 1, 0, [])
        return apply(machine, [[b"RPOP", b"jobs"]], ticket, now_ms=now_ms) != [FENCED]

    assert [pops(b"a:1"), pops(b"a:2")] == [True, True]
    job = machine.begin_flush()
    job.run()
    machine.end_flush(job)
    machine = StateMachine(1, machine.engine, limits=limits)
    assert [pops(b"a:3"), pops(b"b:1"), pops(b"a:1", 2)] == [False, True, True]
    apply(machine, [[SETTLE, b"a:1", b"1", RELEASE]])
    assert not pops(b"a:4"), "a late release must spare the channel's next ticket"
    apply(machine, [[SETTLE, b"a:1", b"2", RELEASE]])
    assert [pops(b"a:1", 2), pops(b"a:3"), pops(b"a:3", 2)] == [False, False, True]
    assert pops(b"b:1", 2, now_ms=3600_000)
    assert machine.stats()["client_answer_bytes"] < 3000
    assert apply(machine, [[b"LLEN", b"jobs"]]) == [b":3\r\n"]


def test_oversized_replies_and_those_that_differ_between_replicas_are_returned_but_not_kept():
    limits = StoreLimits(replicated=ReplicatedLimits(answer_bytes=1000))
    machine = StateMachine(1, MemoryEngine(), limits=limits)
    apply(machine, [[b"SET", b"large", bytes(100_000)]])
    replies = apply(machine, [[b"KEYS", b"*"], [b"GET", b"large"], INCR], record(count=3))
    assert [reply[:1] for reply in replies] == [b"*", b"$", b":"]
    assert settle(machine) == [UNKNOWN_REPLY, UNKNOWN_REPLY, b":1\r\n"]
