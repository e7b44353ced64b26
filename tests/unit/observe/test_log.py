"""The event log: levels, formats and rate limiting."""

import io
import json

import pytest

from comity.observe.log import EventLog, level_of

SECOND_NS = 1_000_000_000


def lines(stream: io.StringIO) -> list[dict[str, object]]:
    return [json.loads(line) for line in stream.getvalue().splitlines()]


def test_repeated_event_is_rate_limited_and_suppressed_count_is_logged() -> None:
    stream = io.StringIO()
    log = EventLog("info", "json", stream)
    log.bind(node=3)
    for number in range(1000):
        log.emit("info", "rubbish", number)
        log.emit("info", "rare", number) if number == 0 else None
    written = lines(stream)
    assert len([line for line in written if line["event"] == "rubbish"]) == 20
    assert len([line for line in written if line["event"] == "rare"]) == 1
    assert all(line["node"] == 3 for line in written)
    log.emit("info", "rubbish", 11 * SECOND_NS)
    assert lines(stream)[-1]["held_back"] == 980


def test_errors_are_never_rate_limited() -> None:
    stream = io.StringIO()
    log = EventLog("info", "json", stream)
    for _ in range(50):
        log.emit("error", "failed", 0)
    assert len(lines(stream)) == 50


def test_json_includes_exception_and_repr_of_unserializable_fields() -> None:
    stream = io.StringIO()
    error = ValueError("it is full")
    EventLog("info", "json", stream).emit("error", "write failed", 0, exc_info=error, nodes={2})
    assert str(lines(stream)[0]["exception"]).endswith("ValueError: it is full")
    assert lines(stream)[0]["nodes"] == "{2}"


def test_events_below_log_level_are_dropped() -> None:
    stream = io.StringIO()
    log = EventLog("warning", "json", stream)
    log.emit("info", "quiet", 0)
    log.emit("warning", "loud", 0)
    assert [line["event"] for line in lines(stream)] == ["loud"]


def test_console_format_writes_one_line() -> None:
    stream = io.StringIO()
    EventLog("info", "console", stream).emit("info", "listening", 0, port=7001)
    assert stream.getvalue().count("\n") == 1
    assert "info    listening port=7001" in stream.getvalue()


def test_level_is_derived_from_event_name() -> None:
    assert level_of("journal write failed") == "error"
    for event in ("peer lost", "quorum lost", "keyspace has no leader", "gray failure"):
        assert level_of(event) == "warning"
    assert level_of("compaction failed and will be retried") == "warning"
    assert level_of("host started") == "info"


@pytest.mark.parametrize("name", ["node", "level", "event", "message", "timestamp", "exception", "held_back"])
def test_event_field_neither_overwrites_a_key_of_the_log_nor_is_lost(name: str) -> None:
    stream = io.StringIO()
    log = EventLog("info", "json", stream)
    log.bind(node=1)
    for _ in range(21):
        log.emit("warning", "member dead", 0)
    log.emit("warning", "member dead", 11 * SECOND_NS, exc_info=ValueError("lost"), **{name: "theirs"})
    line = lines(stream)[-1]
    assert str(line.pop("timestamp")).endswith("Z")
    assert line == {
        "node": 1,
        "level": "warning",
        "event": "member dead",
        "message": "Member is down",
        "exception": "ValueError: lost",
        "held_back": 1,
        f"subject_{name}": "theirs",
    }


def test_renamed_field_does_not_overwrite_another_field() -> None:
    stream = io.StringIO()
    log = EventLog("info", "json", stream)
    log.bind(node=1)
    log.emit("info", "plugin", 0, node=2, subject_node=3, message_type="Vote")
    (line,) = lines(stream)
    assert (line["node"], line["subject_subject_node"], line["subject_node"]) == (1, 2, 3)
    assert line["message"] == "plugin"


def test_console_format_names_the_reporting_node_and_the_subject() -> None:
    stream = io.StringIO()
    log = EventLog("info", "console", stream)
    log.bind(node=1)
    log.emit("warning", "member dead", 0, node=3)
    assert stream.getvalue().endswith("Member is down node=1 subject_node=3\n")
