"""Behaviour common to all protocols: discovery, option validation and message decoding."""

from typing import Any

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from comity import protocols
from comity.protocols.raft import PROTOCOL
from comity.replica import KeyedProtocol, Protocol


def test_every_folder_with_a_protocol_is_found_by_name() -> None:
    found = protocols.load()
    assert list(found) == sorted(found)
    assert found["raft"] is PROTOCOL
    for name, protocol in found.items():
        assert isinstance(protocol, Protocol | KeyedProtocol)
        assert protocol.name == name
        assert protocol.summary
        assert isinstance(protocol.options(), msgspec.Struct), "all options have defaults"


def test_duplicate_protocol_name_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    twice = protocols._package_names() * 2
    monkeypatch.setattr(protocols, "_package_names", lambda: twice)
    with pytest.raises(ValueError, match="two protocols have the name 'byzantine'"):
        protocols.load()


@pytest.mark.parametrize(
    ("name", "options", "words"),
    [
        ("raft", {"heartbeat_ns": 0}, "heartbeat_ns must be 1 or more, not 0"),
        ("raft", {"max_inflight_messages": -1}, "max_inflight_messages must be 1 or more, not -1"),
        ("raft", {"promote_lag": -1}, "promote_lag must be 0 or more"),
        ("raft", {"election_ns": 150_000_000}, "election_ns .* must be at least 2 times heartbeat_ns"),
        ("raft", {"election_max_ns": 400_000_000}, "election_max_ns .* must be at least election_ns"),
        ("raft", {"campaign_ns": 900_000_000}, "election_ns .* must be at least campaign_ns"),
        ("raft", {"hint_max_ns": 1}, "hint_max_ns .* must be at least hint_min_ns"),
        ("raft", {"max_inflight_bytes": 10}, "max_inflight_bytes .* must be at least max_append_bytes"),
        ("raft", {"max_log_bytes": 10}, "max_log_bytes .* must be at least keep_log_bytes"),
        ("raft", {"clock_drift": 0.5}, "clock_drift"),
        ("raft", {"clock_drift": -0.1}, "clock_drift"),
        ("raft", {"lease_reads": True, "check_quorum": False}, "lease_reads needs check_quorum"),
        ("chain", {"reads": "hope"}, 'must be "lease" or "confirm"'),
        ("chain", {"heartbeat_ns": 0}, "heartbeat_ns must be 1 or more"),
        ("chain", {"lease_ns": 200_000_000}, "lease_ns .* must be at least 3 times heartbeat_ns"),
        ("chain", {"clock_drift_ppm": 600_000}, "clock_drift_ppm must be in"),
        ("chain", {"max_inflight_bytes": 1}, "max_inflight_bytes .* must be at least max_append_bytes"),
        ("chain", {"max_log_bytes": 1}, "max_log_bytes .* must be at least keep_log_bytes"),
        ("primary-backup", {"mode": "both"}, "mode must be 'sync' or 'async'"),
        ("primary-backup", {"loss_entries": 5}, "need mode 'async'"),
        ("primary-backup", {"mode": "async", "reads": "lease"}, "needs mode 'sync'"),
        ("primary-backup", {"loss_counts": "some"}, "'best' or 'every'"),
        ("primary-backup", {"reads": "never"}, "'confirm' or 'lease'"),
        ("primary-backup", {"lease_ns": 1}, "lease_ns"),
        ("primary-backup", {"heartbeat_ns": 0}, "heartbeat_ns must be 1 or more"),
        ("primary-backup", {"clock_drift_ppm": 500_000}, "below 500000"),
        ("primary-backup", {"max_inflight_bytes": 5}, "at least max_append_bytes"),
        ("gossip", {"fanout": 0}, "fanout must be 1 or more"),
        ("gossip", {"idle_ns": 1, "round_ns": 2, "retry_ns": 1}, r"idle_ns \(1\) must be at least round_ns"),
        ("gossip", {"max_log_bytes": 1}, "would always need full state"),
        ("paxos", {"retry_ns": 0}, "retry_ns must be 1 or more"),
        ("paxos", {"backoff_ns": 500_000_000}, "must be at least backoff_ns"),
        ("quorum", {"n": -1}, "n must be 0 or more"),
        ("quorum", {"n": 3, "r": 4}, "lower r or raise n"),
        ("quorum", {"n": 3, "w": 4}, "lower w or raise n"),
        ("quorum", {"conflicts": "first"}, "last-writer-wins or siblings"),
        ("quorum", {"retry_ns": 0}, "retry_ns must be 1 or more"),
        ("quorum", {"merkle_depth": 21}, "1 to 20"),
        ("quorum", {"compare_nodes": 15}, "16 or more"),
        ("quorum", {"tombstone_grace_ns": 10, "retry_ns": 5}, "hint_expiry_ns"),
        ("quorum", {"tombstone_grace_ns": 10, "hint_expiry_ns": 5}, "retry_ns"),
    ],
)
def test_invalid_option_is_rejected_by_name(name: str, options: Any, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        protocols.load()[name].options(**options)


def test_unknown_option_is_rejected() -> None:
    for protocol in protocols.load().values():
        with pytest.raises(msgspec.ValidationError, match="heartbeats"):
            msgspec.convert({"heartbeats": 1}, protocol.options)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", protocols.load().values(), ids=lambda protocol: protocol.name)
@given(data=st.binary(max_size=60))
@example(b"")
@example(b"\xc1")
@example(b"\x93\x01\x02")
@example(msgspec.msgpack.encode([77]))
@example(msgspec.msgpack.encode([1, -5, 0, 0, 0, []]))
def test_arbitrary_bytes_fail_to_decode_or_round_trip(protocol: Protocol, data: bytes) -> None:
    try:
        message = protocol.codec.decode(data)
    except msgspec.DecodeError:
        return
    assert protocol.codec.decode(protocol.codec.encode(message)) == message
