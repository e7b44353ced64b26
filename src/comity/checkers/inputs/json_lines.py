"""The JSON Lines format: one object per event, with process, type, f, key, value and time."""

import os
from typing import Any, BinaryIO

import msgspec

from comity.checkers.errors import HistoryError
from comity.checkers.history import Event, History, freeze, thaw
from comity.checkers.inputs.interpreter import Fields, Records, plain_names
from comity.checkers.inputs.lines import Format, split_lines
from comity.parsing import MAX_DEPTH, TOO_DEEP
from comity.parsing.decoding import WRONG_ENCODING
from comity.parsing.nesting import is_value_too_deep

DEPTH_LIMIT = MAX_DEPTH

_decoder = msgspec.json.Decoder(Fields)
_encoder = msgspec.json.Encoder()
_DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError)
"""Invalid UTF-8 raises the first since msgspec 0.23, and the second before."""


def _decode(text: bytes) -> Fields:
    """Decode an event. If its type is an EDN keyword such as ":invoke", the names lose their colons."""
    try:
        return _decoder.decode(text)
    except _DECODE_ERRORS:
        # A converter that keeps the colons of values may keep those of the field names too.
        raw = plain_names(msgspec.json.decode(text, type=dict[str, msgspec.Raw]))
    fields = {name: _decode_field(name, raw[name]) for name in Fields.__struct_fields__ if name in raw}
    for name in ("type", "f", "process"):
        if isinstance(fields.get(name), str):
            fields[name] = fields[name].removeprefix(":")
    if fields.get("f") in ("txn", None) and isinstance(fields.get("value"), list):
        for step in fields["value"]:
            if isinstance(step, list) and step and isinstance(step[0], str):
                step[0] = step[0].removeprefix(":")
    if fields.get("f") == "transfer" and isinstance(fields.get("value"), dict):
        fields["value"] = plain_names(fields["value"])
    return msgspec.convert(fields, Fields)


def _decode_field(name: str, raw: msgspec.Raw) -> Any:
    """Decode one field. Only the text of an error matters, so it may hold a number such as 1e999."""
    try:
        return msgspec.json.decode(raw)
    except _DECODE_ERRORS:
        if name != "error":
            raise
        return bytes(raw).decode(errors="replace")


def parse_fields(text: bytes) -> Fields | None:
    """Parse one line, ignoring unknown fields. Return None for a blank line.

    Raises `HistoryError` without a location.
    """
    try:
        fields = _decode(text)
    except msgspec.ValidationError as error:
        raise HistoryError(f"not an event: {error}") from None
    except _DECODE_ERRORS as error:
        if not text.strip():
            return None
        is_utf8 = text.decode(errors="ignore").encode() == text
        raise HistoryError(f"not JSON: {error}" if is_utf8 else WRONG_ENCODING) from None
    except RecursionError:
        raise HistoryError(TOO_DEEP) from None
    value, key = fields.value, fields.key
    if isinstance(value, list | dict) or isinstance(key, list | dict):
        if text.count(b"[") + text.count(b"{") > DEPTH_LIMIT and any(map(is_value_too_deep, (key, value))):
            raise HistoryError(TOO_DEEP)
        fields.key, fields.value = freeze(key), freeze(value)
    return fields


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


def _parse(stream: BinaryIO) -> Records:
    for number, text in split_lines(stream):
        try:
            fields = parse_fields(text)
        except HistoryError as error:
            raise error.at("", number) from None
        if fields is not None:
            yield number, fields


JSON_LINES = Format(
    name="json-lines",
    summary="one JSON object per event: process, type, f, key, value, time",
    recognises=_recognises,
    parse=_parse,
    reuse=True,
)
