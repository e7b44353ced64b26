"""The log records the replies of a proxied request, and executes nothing of it once it is settled."""

from __future__ import annotations

from comity.store.commands.settlement import SETTLE, settled_replies
from comity.store.engines.memory import MemoryEngine
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import Claim, encode_batch, encode_proposal
from comity.store.scripts.effects import encode_effects
from comity.store.sessions.tickets import FENCED, MAX_RECORDED_BYTES, UNKNOWN_REPLY

INCR, SETTLE_FIRST = [b"INCR", b"n"], [SETTLE, b"channel", b"1"]


def claim(at=0, count=1, position=0, replies=(), sequence=1):
    return Claim(b"channel", sequence, at, count, position, list(replies))


def apply(machine, commands, *claims):
    index = machine.applied + 1
    batch = encode_batch(1, 1, index, 0, 2, commands, claims=claims)
    return machine.apply(index, 1, encode_proposal(1000, [batch]))[0].replies


def settle(machine):
    return settled_replies(apply(machine, [SETTLE_FIRST])[0])


def test_settling_fences_the_rest_of_a_request_also_after_a_restart():
    machine = StateMachine(1, MemoryEngine())
    first, settled, second = apply(machine, [INCR, SETTLE_FIRST, INCR], claim(), claim(at=2, position=1))
    assert (settled_replies(settled), second) == ([first], FENCED)
    job = machine.begin_flush()
    job.run()
    machine.end_flush(job)
    machine = StateMachine(1, machine.engine)
    assert apply(machine, [INCR], claim(position=1)) == [FENCED]
    assert settle(machine) == [b":1\r\n"]


def test_next_ticket_of_a_channel_fences_the_earlier_one_and_ignores_its_settlement():
    machine = StateMachine(1, MemoryEngine())
    assert apply(machine, [INCR, INCR], claim(sequence=2), claim(at=1)) == [b":1\r\n", FENCED]
    assert settle(machine) is None
    assert apply(machine, [INCR], claim(sequence=2, position=1)) == [b":2\r\n"]


def test_reply_of_a_script_counts_only_if_it_commits():
    machine = StateMachine(1, MemoryEngine())
    apply(machine, [encode_effects([(b"n", 99, 0)], [INCR], 0)], claim(count=0, replies=[b"+stale\r\n"]))
    apply(machine, [encode_effects([], [INCR], 0)], claim(count=0, replies=[b"+current\r\n"]))
    assert settle(machine) == [b"+current\r\n"]


def test_large_replies_and_those_that_differ_between_replicas_are_returned_but_not_kept():
    machine = StateMachine(1, MemoryEngine())
    apply(machine, [[b"SET", b"large", bytes(MAX_RECORDED_BYTES)]])
    replies = apply(machine, [[b"KEYS", b"*"], [b"GET", b"large"], INCR], claim(count=3))
    assert [reply[:1] for reply in replies] == [b"*", b"$", b":"]
    assert settle(machine) == [UNKNOWN_REPLY, UNKNOWN_REPLY, b":1\r\n"]
