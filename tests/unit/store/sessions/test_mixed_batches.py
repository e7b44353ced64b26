"""In a batch that mixes commands with and without tickets, each ticket records exactly what was executed."""

from itertools import product
from types import SimpleNamespace

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.node.groups.log.ticket_records import TicketRecordBuilder
from comity.store.commands.settlement import settled_replies
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.payloads.batches import TicketRecord, encode_batch
from comity.store.sessions.tickets import FENCED, UNKNOWN_REPLY


def apply(replica, commands, records):
    replica.log.propose(encode_batch(2, 1, 1, 0, 2, commands, ticket_records=records))
    return replica.catch_up()[-1][0].replies


def settle(replica, channel):
    return settled_replies(*replica.run(words(f"COMITY.SETTLE {channel} 1")))


def own_ticket(at):
    return TicketRecord(b"%d" % at, 1, at, 1, 0, [])


@pytest.mark.parametrize("costly", range(4))
def test_nothing_runs_after_the_command_that_spends_the_budget_of_an_entry(costly):
    commands = [words("GET large" if at == costly else "INCR n") for at in range(4)]
    for has_ticket in product((False, True), repeat=4):
        replica = Replica(Log(), limits=StoreLimits(replicated=ReplicatedLimits(made_per_entry=500)))
        replica.run([b"SET", b"large", bytes(1000)])
        replies = apply(replica, commands, [own_ticket(at) for at in range(4) if has_ticket[at]])
        assert len(replies) == costly + 1
        assert replica.run(words("INCRBY n 0")) == [b":%d\r\n" % costly]
        for at in range(4):
            assert settle(replica, at) == (replies[at : at + 1] if has_ticket[at] else [])


def test_batch_of_sets_skips_exactly_those_whose_tickets_are_settled():
    for states in product(("plain", "open", "settled"), repeat=3):
        replica = Replica(Log())
        for at, state in enumerate(states):
            if state == "settled":
                settle(replica, at)
        records = [own_ticket(at) for at, state in enumerate(states) if state != "plain"]
        replies = apply(replica, [words(f"SET {at} {at}") for at in range(3)], records)
        for at, state in enumerate(states):
            expected = [FENCED, b"$-1\r\n"] if state == "settled" else [b"+OK\r\n", b"$1\r\n%d\r\n" % at]
            assert [replies[at], *replica.run(words(f"GET {at}"))] == expected


@pytest.mark.parametrize("stride", [1, 2])
def test_interleaved_pops_each_find_their_own_element_under_their_ticket(stride):
    """With a stride of 2, every other pop of a ticket is left out of the batch."""
    session = SimpleNamespace(ticket=None, ticket_records=())
    for channels in product(("a", "b", None), repeat=3):
        replica = Replica(Log())
        replica.run(words("RPUSH jobs x y z"))
        builder = TicketRecordBuilder(replica.machine.context)
        builder.add_requests(
            SimpleNamespace(
                session=session,
                count=1,
                pop_ticket=channel and (channel.encode(), 1),
                pop_position=stride * channels[:at].count(channel),
            )
            for at, channel in enumerate(channels)
        )
        replies = apply(replica, [words("LPOP jobs")] * 3, builder.records)
        for channel in "ab":
            own = [reply for reply, each in zip(replies, channels, strict=True) if each == channel]
            assert settle(replica, channel)[::stride] == own, channels


@pytest.mark.parametrize("answered", range(3))
def test_write_is_recorded_at_its_position_however_many_earlier_commands_are_answered(answered):
    replica, write, earlier = Replica(Log()), words("INCR n"), [b"+first\r\n", b"+second\r\n"]
    ticket = SimpleNamespace(channel=b"a", sequence=1, positions={id(write): 2}, replies=earlier[:answered])
    session = SimpleNamespace(ticket=ticket, is_shared=False, ticket_records=())
    builder = TicketRecordBuilder(replica.machine.context)
    builder.add_requests([SimpleNamespace(session=session, commands=[write], count=1, unsent_replies=[])])
    apply(replica, [write], builder.records)
    assert settle(replica, "a") == [*(earlier if answered == 2 else [UNKNOWN_REPLY] * 2), b":1\r\n"]
