"""The write-ahead log: group commit, messages that wait for fsync, segment removal, and recovery."""

import tracemalloc

import pytest
from tests.support.alone import alone

from comity.formats.errors import CorruptLog, TruncatedLog
from comity.node.runtime.turn import WalWrite
from comity.node.storage.wal import WriteAheadLog
from comity.replica import Record

SEGMENT_BYTES = 1 << 20


class Disk:
    """WAL segments as the I/O driver would store them."""

    def __init__(self) -> None:
        self.segments: dict[str, bytes] = {}

    def carry_out(self, write: WalWrite) -> None:
        assert write.creates == (write.segment not in self.segments)
        self.segments[write.segment] = self.segments.get(write.segment, b"") + write.data
        for name in write.removes:
            del self.segments[name]


def write(journal: WriteAheadLog, segment_bytes: int = SEGMENT_BYTES, compacted: int = 0) -> WalWrite | None:
    return journal.write(segment_bytes, lambda: [(5, Record(0, b"checkpoint"))], lambda group: compacted)


def started_wal() -> tuple[WriteAheadLog, Disk]:
    journal, disk = WriteAheadLog.recover([]), Disk()
    journal.count_start()
    first = write(journal)
    assert first is not None
    disk.carry_out(first)
    journal.on_written(first.sequence)
    return journal, disk


@pytest.mark.parametrize("byte", [b"x", b"\0"], ids=["plain", "masked"])
@alone
def test_large_record_is_freed_while_its_frame_is_built(byte: bytes) -> None:
    (journal, disk), size = started_wal(), 1 << 20
    tracemalloc.start()
    try:
        journal.add(5, [Record(1, byte * size)])
        only = write(journal)
        kept, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept < 1.1 * size
    assert peak < 2.9 * size  # The encoder reserves half as much again as it fills.
    assert only is not None
    disk.carry_out(only)
    assert WriteAheadLog.recover(disk.segments.items()).take_recovered(5)[-1] == Record(1, byte * size)


def test_records_of_all_groups_share_one_write_and_are_recovered_in_order() -> None:
    journal, disk = started_wal()
    journal.add(5, [Record(1, b"a"), Record(2, b"b")])
    journal.add(6, [Record(1, b"c")])
    journal.add(5, [Record(3, b"d")])
    only = write(journal)
    assert only is not None
    disk.carry_out(only)
    written = journal.on_written(only.sequence)
    assert written is not None
    assert written.counts == {5: 3, 6: 1}
    again = WriteAheadLog.recover(disk.segments.items())
    assert again.take_recovered(5) == [
        Record(0, b"checkpoint"),
        Record(1, b"a"),
        Record(2, b"b"),
        Record(3, b"d"),
    ]
    assert again.take_recovered(6) == [Record(1, b"c")]
    assert (journal.frames_written, again.frames_written) == (2, 0)


def test_only_one_write_is_in_flight_and_the_rest_waits_for_the_next() -> None:
    journal, _ = started_wal()
    journal.add(5, [Record(1, b"a")])
    first = write(journal)
    journal.add(5, [Record(2, b"b")])
    assert write(journal) is None
    assert first is not None
    journal.on_written(first.sequence)
    second = write(journal)
    assert second is not None
    assert second.sequence == first.sequence + 1


def test_gated_message_is_released_once_earlier_records_are_durable() -> None:
    journal, _ = started_wal()
    message = (5, 0, b"vote")
    assert not journal.hold_until_durable(2, message), "nothing to wait for"
    journal.add(5, [Record(1, b"a")])
    assert journal.hold_until_durable(2, message)
    first = write(journal)
    journal.add(5, [Record(2, b"b")])
    assert journal.hold_until_durable(3, message)
    assert first is not None
    written = journal.on_written(first.sequence)
    assert written is not None
    assert written.released == [(2, message)]
    second = write(journal)
    assert second is not None
    assert journal.hold_until_durable(4, message), (
        "a write in flight is waited for even when nothing is queued"
    )
    written = journal.on_written(second.sequence)
    assert written is not None
    assert written.released == [(3, message), (4, message)]


def test_each_start_has_a_higher_incarnation() -> None:
    journal, disk = started_wal()
    assert journal.start_count == 1
    for expected in (2, 3):
        journal = WriteAheadLog.recover(disk.segments.items())
        journal.count_start()
        assert journal.start_count == expected
        first = write(journal)
        assert first is not None
        disk.carry_out(first)


def test_segments_are_removed_once_every_group_has_compacted_them() -> None:
    journal, disk = started_wal()
    for index in range(1, 6):
        journal.add(5, [Record(index, b"x" * 100)])
        at = write(journal, segment_bytes=32, compacted=0)
        assert at is not None
        disk.carry_out(at)
        journal.on_written(at.sequence)
    assert len(disk.segments) == 5, "the first held nothing but a checkpoint"
    journal.add(5, [Record(6, b"y")])
    at = write(journal, segment_bytes=32, compacted=3)
    assert at is not None
    assert len(at.removes) == 3
    disk.carry_out(at)
    kept = [
        record.index
        for record in WriteAheadLog.recover(disk.segments.items()).take_recovered(5)
        if record.index
    ]
    assert kept == [4, 5, 6]


def test_torn_tail_is_truncated_on_recovery() -> None:
    journal, disk = started_wal()
    journal.add(5, [Record(1, b"kept")])
    at = write(journal)
    assert at is not None
    disk.carry_out(at)
    journal.on_written(at.sequence)
    journal.add(5, [Record(2, b"torn")])
    at = write(journal)
    assert at is not None
    whole = dict(disk.segments)
    for cut in range(1, len(at.data)):
        segments = {at.segment: whole[at.segment] + at.data[:cut]}
        again = WriteAheadLog.recover(segments.items())
        assert again.truncations == [(at.segment, len(whole[at.segment]))]
        assert [record.data for record in again.take_recovered(5)] == [b"checkpoint", b"kept"]


def test_corruption_before_the_tail_is_reported_with_segment_and_offset() -> None:
    journal, disk = started_wal()
    for index in (1, 2):
        journal.add(5, [Record(index, b"x")])
        at = write(journal)
        assert at is not None
        disk.carry_out(at)
        journal.on_written(at.sequence)
    name, data = next(iter(disk.segments.items()))
    damaged = data[:40] + bytes([data[40] ^ 1]) + data[41:]
    with pytest.raises(CorruptLog) as caught:
        WriteAheadLog.recover([(name, damaged)])
    assert caught.value.name == name
    assert caught.value.offset == 0


def test_log_truncated_below_the_durable_frame_is_rejected() -> None:
    journal, disk = started_wal()
    ends = {}
    for index in (1, 2, 3):
        journal.add(5, [Record(index, b"x")])
        at = write(journal)
        assert at is not None
        disk.carry_out(at)
        journal.on_written(at.sequence)
        ends[at.sequence] = len(disk.segments[at.segment])
    name, data = next(iter(disk.segments.items()))
    last = max(ends)
    assert WriteAheadLog.recover([(name, data)], durable=last).frames_recovered == last
    for cut in range(len(data)):
        with pytest.raises(TruncatedLog, match=f"frames up to {last} were durable"):
            WriteAheadLog.recover([(name, data[:cut])], durable=last)
    torn = data[: ends[last - 1] + 5]
    assert WriteAheadLog.recover([(name, torn)], durable=last - 1).frames_recovered == last - 1
    with pytest.raises(TruncatedLog):
        WriteAheadLog.recover([], durable=last)


def test_repeated_completion_of_an_earlier_write_does_not_complete_the_one_in_flight() -> None:
    journal, _ = started_wal()
    journal.add(5, [Record(1, b"a")])
    sequence = write(journal).sequence
    assert journal.on_written(sequence - 1) is None
    assert not journal.idle
    assert journal.on_written(sequence).counts == {5: 1}
    assert journal.idle


def test_queued_records_of_a_dropped_group_retain_no_segment() -> None:
    journal, _ = started_wal()
    journal.add(6, [Record(1, b"a")])
    journal.forget(6)
    last = write(journal)
    journal.on_written(last.sequence)
    journal.rotate()
    assert write(journal).removes == (last.segment,)
