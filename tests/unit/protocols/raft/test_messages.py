"""The encoding of Raft messages: golden bytes, round trips and rejection of invalid input."""

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.protocols.raft.messages import (
    CODEC,
    Append,
    AppendReply,
    Entry,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    PreVoteReply,
    ReadIndex,
    ReadIndexReply,
    RequestPreVote,
    RequestVote,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
)
from comity.replica import SnapshotChunk

GOLDEN: list[tuple[Any, str]] = [
    (RequestVote(7, 5, 4, True), "9601070504c390"),
    (VoteReply(7, True), "930207c3"),
    (RequestPreVote(7, 5, 4), "950307050490"),
    (PreVoteReply(6, 7, False), "94040607c2"),
    (Append(7, 5, 4, 3, [Entry(7, 0, b"ab")]), "96050705040391930700c4026162"),
    (AppendReply(7, 5, 0, 0, 0), "96060705000000"),
    (Heartbeat(7, 5, 300), "95070705cd012cc2"),
    (HeartbeatReply(7, 300, 5), "950807cd012c05c2"),
    (InstallSnapshot(7, 5, 4, b"m", b"", b"n", b"d"), "9909070504c4016dc400c4016ec4016490"),
    (SnapshotReply(7, 5, b"n"), "940a0705c4016e"),
    (ReadIndex(7, 9), "930b0709"),
    (ReadIndexReply(7, 9, 5, False), "950c070905c2"),
    (TimeoutNow(7), "920d07"),
]


@pytest.mark.parametrize(("message", "golden"), GOLDEN, ids=lambda value: type(value).__name__)
def test_message_encoding_matches_golden_bytes(message: Any, golden: str) -> None:
    assert CODEC.encode(message).hex() == golden
    assert CODEC.decode(bytes.fromhex(golden)) == message


@pytest.mark.parametrize("earlier", ["9501070504c3", "9403070504", "9809070504c4016dc400c4016ec40164"])
def test_message_of_a_release_before_format_16_has_no_terms(earlier: str) -> None:
    assert CODEC.decode(bytes.fromhex(earlier)).starts == ()


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 1 << 62), st.integers(0, 2), st.binary()), max_size=5))
def test_append_entries_round_trip(parts: list[tuple[int, int, bytes]]) -> None:
    message = Append(1, 2, 1, 1, [Entry(*part) for part in parts])
    assert CODEC.decode(CODEC.encode(message)) == message


def test_install_snapshot_converts_to_chunk() -> None:
    chunk = SnapshotChunk(5, 4, b"m", b"c", b"n", b"d")
    assert InstallSnapshot(7, 5, 4, b"m", b"c", b"n", b"d").chunk() == chunk


@pytest.mark.parametrize(
    "bad", [[7, -1, 0, 1], [7, 1 << 63, 0, 1], [7, "1", 0, 1], [99, 1], [], [5, 1, 1, 1, 1]]
)
def test_invalid_numbers_and_tags_fail_to_decode(bad: list[Any]) -> None:
    with pytest.raises(msgspec.ValidationError):
        CODEC.decode(msgspec.msgpack.encode(bad))
