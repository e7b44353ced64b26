"""The JSON Lines format: one object per event, with process, type, f, key, value and time."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any, BinaryIO

import msgspec

from comity.checkers.errors import HistoryError
from comity.checkers.history import Event, History, freeze, thaw
from comity.checkers.inputs.lines import Format, split_lines

DEPTH_LIMIT = 100
TOO_DEEP = f"collections are nested more than {DEPTH_LIMIT} levels deep"

_decoder = msgspec.json.Decoder(Event)
_encoder = msgspec.json.Encoder()


def parse_event(text: bytes) -> Event | None:
    """Parse one line, ignoring unknown fields. Return None for a blank line.

    Raises `HistoryError` without a location.
    """
    try:
        event = _decoder.decode(text)
    except msgspec.ValidationError as error:
        raise HistoryError(f"not an event: {error}") from None
    except msgspec.DecodeError as error:
        if not text.strip():
            return None
        raise HistoryError(f"not JSON: {error}") from None
    except UnicodeDecodeError:
        raise HistoryError("not UTF-8 text") from None
    except RecursionError:
        raise HistoryError(TOO_DEEP) from None
    value, key = event.value, event.key
    if isinstance(value, list | dict) or isinstance(key, list | dict):
        if text.count(b"[") + text.count(b"{") > DEPTH_LIMIT and _too_deep([key, value]):
            raise HistoryError(TOO_DEEP)
        return Event(event.process, event.type, event.f, freeze(key), freeze(value), event.time)
    return event


def _too_deep(level: list[Any]) -> bool:
    """Return True if the values are nested deeply enough that freezing, sorting or printing could overflow
    the stack.
    """
    for _ in range(DEPTH_LIMIT):
        collections = (each for each in level if isinstance(each, list | dict))
        level = [item for each in collections for item in (each.values() if isinstance(each, dict) else each)]
        if not level:
            return False
    return any(isinstance(each, list | dict) for each in level)


def encode_event(event: Event) -> bytes:
    """Encode an event as one line, including the newline."""
    fields: dict[str, Any] = {
        "process": event.process,
        "type": event.type.value,
        "f": event.f,
        "key": thaw(event.key),
        "value": thaw(event.value),
        "time": event.time,
    }
    return _encoder.encode(fields) + b"\n"


def _recognises(head: bytes) -> bool:
    start = head.lstrip()
    if not start:
        return True
    # EDN maps begin with a brace too, but their keys are keywords.
    return start.startswith(b"{") and start[1:].lstrip()[:1] in {b'"', b"}"}


class JsonLinesWriter:
    """Writes events to a binary stream as JSON Lines. The caller flushes and closes the stream."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream

    def write(self, event: Event) -> None:
        self._stream.write(encode_event(event))


def write_history(history: History, path: str | os.PathLike[str]) -> None:
    """Write a history as JSON Lines, replacing any existing file."""
    with open(path, "wb") as stream:
        writer = JsonLinesWriter(stream)
        for event in history.events():
            writer.write(event)


def _events(stream: BinaryIO) -> Iterator[tuple[int, Event]]:
    for number, text in split_lines(stream):
        try:
            event = parse_event(text)
        except HistoryError as error:
            raise error.at("", number) from None
        if event is not None:
            yield number, event


JSON_LINES = Format(
    name="json-lines",
    summary="one JSON object per event: process, type, f, key, value, time",
    recognises=_recognises,
    events=_events,
    reuse=True,
)
