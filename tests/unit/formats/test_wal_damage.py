"""Every reader of the WAL stops at the first damaged frame, and recovery tells damage from a torn write."""

import pytest

from comity.formats import wal
from comity.formats.errors import CorruptLog

FIRST = 41
NAME = wal.segment_name(FIRST)


def frame(sequence, value=b"value"):
    return wal.encode_frame(sequence, [(1, sequence, value)])


def flipped(data, at):
    return data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


def damaged_segments():
    """Yield segments of three frames, each with the number of intact frames at its start."""
    frames = [frame(FIRST + number) for number in range(3)]
    data = b"".join(frames)
    for at in range(len(data)):
        yield flipped(data, at), at // len(frames[0])
        yield data[:at], at // len(frames[0])
    for number in range(3):
        yield data.replace(frames[number], frame(FIRST + 7)), number


def readable_indexes(files):
    def read(name, offset, size):
        return files.get(name, b"")[offset : offset + size]

    found, frames = [], wal.read_frames(wal.FramePosition(FIRST, 0, FIRST), read, None)
    with pytest.raises(CorruptLog):
        found.extend(records[0][1] for _, _, records in frames)
    return found


@pytest.mark.parametrize("read_bytes", [30, 1000])
def test_scrub_and_catch_up_stop_at_any_damaged_missing_or_misplaced_frame(monkeypatch, read_bytes):
    monkeypatch.setattr(wal, "VERIFY_BYTES", read_bytes)
    later = {wal.segment_name(FIRST + 3): frame(FIRST + 3)}
    whole = b"".join(frame(FIRST + number) for number in range(3))
    assert readable_indexes({NAME: whole, **later}) == list(range(FIRST, FIRST + 4))
    for data, intact in damaged_segments():
        assert readable_indexes({NAME: data, **later}) == list(range(FIRST, FIRST + intact))
        with pytest.raises(CorruptLog) as caught:
            list(wal.verify(NAME, FIRST + 2, lambda at, size, data=data: data[at : at + size]))
        assert caught.value.offset == intact * len(frame(FIRST))


def test_damaged_last_header_across_a_block_boundary_is_not_a_torn_write():
    overhead = len(frame(FIRST, b"x" * 300)) - 300
    for before_boundary in range(1, wal.HEADER_BYTES):
        first = frame(FIRST, b"x" * (wal.BLOCK_BYTES - overhead - before_boundary))
        for at in range(wal.HEADER_BYTES):
            with pytest.raises(CorruptLog):
                wal.scan(NAME, first + flipped(frame(FIRST + 1), at), FIRST, True)


@pytest.mark.parametrize(
    "inner",
    [frame(FIRST - 1), frame(FIRST), frame(FIRST + 1000), flipped(frame(FIRST + 1), 30)],
    ids=["earlier", "same", "far later", "damaged"],
)
def test_write_without_its_header_is_torn_although_a_value_resembles_a_frame(inner):
    data = bytes(wal.BLOCK_BYTES) + frame(FIRST, b"x" * 600 + inner)[wal.BLOCK_BYTES :]
    assert wal.scan(NAME, data, FIRST, True) == wal.Scan([], 0, len(data))


def test_frame_that_recovery_would_refuse_for_its_size_is_neither_written_nor_read(monkeypatch):
    large = frame(FIRST, b"x" * 100)
    monkeypatch.setattr(wal, "MAX_BODY_BYTES", 100)
    assert readable_indexes({NAME: large}) == []
    with pytest.raises(ValueError, match="write less at once"):
        frame(FIRST, b"x" * 100)


def test_encrypted_frame_without_a_key_names_the_cause():
    data = wal.encode_frame(FIRST, [], encrypt=lambda body, _: b"\xc1" + body)
    with pytest.raises(CorruptLog, match="no encryption key"):
        wal.scan(NAME, data, FIRST, True)
