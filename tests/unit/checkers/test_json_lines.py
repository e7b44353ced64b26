import io
import json
import random
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.checkers.operation_generators import CASES, histories

from comity.checkers import Event, EventType, HistoryError, freeze, read_events, read_history, write_history
from comity.checkers.inputs import LINE_LIMIT_BYTES
from comity.checkers.inputs.json_lines import JSON_LINES, encode_event, parse_fields

VALID_LINE = b'{"process":0,"type":"invoke","f":"write","key":"x","value":[1,2],"time":5}\n'


def parse_event(line: bytes) -> Event | None:
    return next((event for _, event in JSON_LINES.events(io.BytesIO(line))), None)


def test_event_encoding_matches_documented_schema() -> None:
    event = Event(0, EventType.INVOKE, "cas", "x", (1, 2), 5)
    assert encode_event(event) == VALID_LINE.replace(b"write", b"cas")
    assert parse_event(VALID_LINE) == Event(0, EventType.INVOKE, "write", "x", (1, 2), 5)


def test_optional_fields_may_be_missing_and_unknown_fields_are_ignored() -> None:
    assert parse_event(b'{"type":"ok","process":"a","f":"read","index":7}') == Event(
        "a", EventType.OK, "read"
    )


json_values = st.recursive(
    st.none() | st.integers(-(2**53), 2**53) | st.text(max_size=5) | st.booleans(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=6,
)


@pytest.mark.slow
@given(st.integers(0, 9), st.sampled_from(EventType), st.text(max_size=5), json_values, json_values)
def test_event_round_trips_through_json_line(
    process: int, kind: EventType, f: str, key: object, value: object
) -> None:
    event = Event(process, kind, f, freeze(key), freeze(value), 3)
    line = encode_event(event)
    assert parse_event(line) == event
    assert json.loads(line)["value"] == value


def test_history_round_trips_through_file(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    for case in CASES:
        for history in histories(case, 20, "files"):
            write_history(history, path)
            assert list(read_history(path).operations) == list(history.operations)


@pytest.mark.parametrize(
    ("text", "line", "reason"),
    [
        (VALID_LINE + b'{"process":0,"type":"ok","f":"wri', 2, "not JSON"),
        (VALID_LINE + b'{"process":0,"type":"okay","f":"write"}\n', 2, "not an event"),
        (VALID_LINE + b'{"type":"ok","f":"write"}\n', 2, "process"),
        (VALID_LINE + b'{"process":0,"type":"ok","f":"write","time":"now"}\n', 2, "time"),
        (VALID_LINE + b"\n\n" + VALID_LINE, 4, "while its write is still pending"),
        (VALID_LINE + b'{"process":1,"type":"ok","f":"read"}\n', 2, "without having invoked"),
        (VALID_LINE + b'{"process":0,"type":"ok","f":"w\xff"}\n', 2, "not "),
        (VALID_LINE + b"[1]\n", 2, "not an event"),
        (b"\x01\x02\x00", 0, "unrecognized history format"),
        (b"\n```json\r\n" + VALID_LINE, 0, "unrecognized history format: it starts with '```json'; "),
        (b"# first run\n" + VALID_LINE, 0, "it starts with '# first run'; "),
        (b"// " + b"x" * 100 + b"\n" + VALID_LINE, 0, r"it starts with '// x{57}'\.\.\.; "),
    ],
)
def test_malformed_input_is_rejected_with_file_line_and_reason(
    tmp_path: Path, text: bytes, line: int, reason: str
) -> None:
    path = tmp_path / "broken.jsonl"
    path.write_bytes(text)
    with pytest.raises(HistoryError, match=reason) as caught:
        read_history(path)
    assert caught.value.line == line
    assert str(caught.value).startswith(f"{path}:{line}: " if line else f"{path}: ")


@pytest.mark.slow
@given(st.integers(0, 2**32))
def test_corrupted_line_parses_consistently_or_raises_history_error(seed: int) -> None:
    # A corrupted line is an event, blank or a HistoryError. No other exception may escape.
    random_ = random.Random(seed)
    damaged = bytearray(VALID_LINE)
    for _ in range(random_.randint(1, 3)):
        damaged[random_.randrange(len(damaged))] = random_.randrange(256)
    try:
        event = parse_event(bytes(damaged))
    except HistoryError:
        return
    assert event is None or parse_event(encode_event(event)) == event


@pytest.mark.slow
def test_overlong_line_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "long.jsonl"
    path.write_bytes(b'{"f":"' + b"x" * (LINE_LIMIT_BYTES + 10))
    with pytest.raises(HistoryError, match="the line is longer than"):
        read_history(path)


def test_an_empty_file_is_an_empty_history(tmp_path: Path) -> None:
    path = tmp_path / "empty.jsonl"
    path.write_bytes(b"")
    assert len(read_history(path)) == 0


def test_unknown_format_name_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    path.write_bytes(VALID_LINE)
    with pytest.raises(HistoryError, match="json-lines"):
        read_history(path, "edn")


def test_reading_streams_and_reports_progress(tmp_path: Path) -> None:
    path = tmp_path / "long.jsonl"
    with path.open("wb") as stream:
        for number in range(25_000):
            stream.write(b'{"process":%d,"type":"invoke","f":"read"}\n' % number)
    seen: list[int] = []
    events = read_events(path, progress=seen.append)
    assert next(events)[0] == 1
    assert not seen
    assert sum(1 for _ in events) == 24_999
    assert seen == sorted(seen)
    assert len(seen) == 3
    assert seen[-1] == path.stat().st_size


def test_text_of_an_error_need_not_be_utf8():
    fields = parse_fields(b'{"process":1,"type":"info","f":"read","error":"caf\xe9 closed"}')
    assert "caf\ufffd closed" in fields.error
