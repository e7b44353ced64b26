"""Chain positions, options, messages and WAL records."""

import msgspec
import pytest

from comity.protocols.chain import ChainOptions
from comity.protocols.chain.messages import CODEC, Append, Echo, Heartbeat, Message, ReadIndexReply
from comity.protocols.chain.position import Role, position_of
from comity.protocols.chain.records import (
    counted_record,
    decode,
    recover,
    view_record,
)
from comity.replica import Record, Recovered, UnusableRecord, View
from comity.replica.logged import Entry, Log, base_record, entry_record, size_of


def test_position_gives_role_and_neighbours_in_view() -> None:
    view = View(3, (4, 2, 7), (9, 1))
    assert [position_of(node, view).role for node in (4, 2, 7, 9, 1, 5)] == [
        Role.HEAD,
        Role.MIDDLE,
        Role.TAIL,
        Role.JOINING,
        Role.JOINING,
        Role.OUT,
    ]
    assert (position_of(4, view).predecessor, position_of(4, view).successors) == (0, (2,))
    assert (position_of(2, view).predecessor, position_of(2, view).successors) == (4, (7,))
    assert (position_of(7, view).predecessor, position_of(7, view).successors) == (2, (9, 1))
    assert (position_of(9, view).predecessor, position_of(9, view).successors) == (7, ())
    assert position_of(7, view).others == (4, 2, 9, 1)
    assert position_of(5, view).head == 4
    alone = position_of(4, View(1, (4,)))
    assert (alone.role, alone.is_head, alone.is_tail, alone.in_chain) == (Role.ALONE, True, True, True)
    assert position_of(4, View(1, ())).role is Role.OUT


def test_lease_wait_allows_for_worst_case_clock_drift() -> None:
    assert ChainOptions(reads="lease", lease_ns=600_000_000, clock_drift_ppm=0).lease_wait_ns == 600_000_000
    assert (
        ChainOptions(reads="lease", lease_ns=600_000_000, clock_drift_ppm=200_000).lease_wait_ns
        == 900_000_000
    )
    assert ChainOptions().lease_wait_ns == 0


def test_messages_round_trip_through_codec() -> None:
    messages: list[Message] = [
        Append(1, 2, 1, 2, [Entry(1, 0, b"x"), Entry(1, 1, b"")]),
        Heartbeat(1, 7, 2, 2, (3,), [Echo(1, 5), Echo(2, 9)]),
        ReadIndexReply(1, 2, 3, (4,)),
    ]
    for message in messages:
        assert CODEC.decode(CODEC.encode(message)) == message


def entries_of(*epochs: int, first: int = 1) -> list[Record]:
    return [entry_record(first + at, Entry(epoch, 0, b"x")) for at, epoch in enumerate(epochs)]


def test_recovery_restores_view_and_counted_joiners() -> None:
    view = View(3, (1, 2), (4,))
    durable = recover(Recovered(records=[view_record(view), *entries_of(1, 3), counted_record(3, (4,))]))
    assert (durable.view, durable.counted, durable.replay.log.last, durable.replay.log.last_term) == (
        view,
        (4,),
        2,
        3,
    )
    later = recover(Recovered(records=[counted_record(3, (4,)), view_record(View(4, (1, 2, 4)))]))
    assert later.counted == ()


def test_later_entry_record_truncates_log_from_its_index() -> None:
    durable = recover(
        Recovered(records=[view_record(View(2, (1,))), *entries_of(1, 1, 1), *entries_of(2, first=2)])
    )
    assert [entry.term for entry in durable.replay.log.entries] == [1, 2]


def test_base_record_drops_earlier_entries() -> None:
    records = [view_record(View(2, (1,))), *entries_of(1, 1, 2), base_record(2, 1)]
    durable = recover(Recovered(records=records, applied=2, applied_term=1))
    assert (durable.replay.log.base, durable.replay.log.last, durable.replay.recorded) == (2, 3, (2, 1))


def test_unusable_records_raise() -> None:
    with pytest.raises(UnusableRecord, match="record 0 is not a valid chain record"):
        recover(Recovered(records=[Record(0, b"junk")]))
    with pytest.raises(UnusableRecord, match="the entries in between are missing"):
        recover(Recovered(records=[view_record(View(1, (1,))), *entries_of(1, first=5)], applied=2))
    with pytest.raises(msgspec.DecodeError):
        decode(b"\x91\x09")


def test_state_machine_ahead_of_wal_view_resets_view() -> None:
    durable = recover(Recovered(records=[view_record(View(2, (1,)))], applied=9, applied_term=7))
    assert (durable.view.epoch, durable.replay.log.base, durable.replay.log.last_term) == (0, 9, 7)


def test_log_slice_respects_end_index_and_byte_limit() -> None:
    log: Log = Log()
    for value in range(5):
        log.append(Entry(1, 0, b"%d" % value))
    size = size_of(log.entry(1))
    assert [entry.payload for entry in log.slice(2, 4, 1 << 20)[0]] == [b"1", b"2", b"3"]
    assert log.slice(2, 5, 2 * size) == (log.entries[1:3], 2 * size)
    assert log.slice(3, 5, 1) == (log.entries[2:3], size)
    assert log.slice(6, 5, 1 << 20) == ([], 0)
