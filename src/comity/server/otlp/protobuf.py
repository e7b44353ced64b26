"""The binary encoding of the few OTLP messages that a node sends and receives.

The protobuf library would be a compiled dependency of every node, for one request and one reply.
"""

from collections.abc import Callable, Mapping
from typing import Any

VARINT, FIXED_64, BYTES, FIXED_32 = 0, 1, 2, 5
"""Wire types."""

Encode = Callable[[Any], tuple[int, bytes]]
"""Turns a value of the JSON encoding into its wire type and bytes."""


def _varint(number: int) -> bytes:
    number, found = number % (1 << 64), bytearray()
    while number > 0x7F:
        found.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes((*found, number))


def _sized(data: bytes) -> tuple[int, bytes]:
    return BYTES, _varint(len(data)) + data


def _text(value: str) -> tuple[int, bytes]:
    return _sized(value.encode(errors="replace"))


def _id(value: str) -> tuple[int, bytes]:
    return _sized(bytes.fromhex(value))


def _integer(value: int | str) -> tuple[int, bytes]:
    return VARINT, _varint(int(value))


def _time(value: str) -> tuple[int, bytes]:
    return FIXED_64, int(value).to_bytes(8, "little")


def _fields(schema: Mapping[str, tuple[int, Encode]], message: Mapping[str, Any]) -> bytes:
    parts: list[bytes] = []
    for name, values in message.items():
        number, encode = schema[name]
        for value in values if isinstance(values, list) else (values,):
            wire_type, data = encode(value)
            parts += _varint(number << 3 | wire_type), data
    return b"".join(parts)


def _message(**schema: tuple[int, Encode]) -> Encode:
    """Describe a message by the JSON name, the number and the type of each field."""
    return lambda message: _sized(_fields(schema, message))


_ATTRIBUTE = _message(key=(1, _text), value=(2, _message(stringValue=(1, _text), intValue=(3, _integer))))
_SPAN = _message(
    traceId=(1, _id),
    spanId=(2, _id),
    parentSpanId=(4, _id),
    name=(5, _text),
    kind=(6, _integer),
    startTimeUnixNano=(7, _time),
    endTimeUnixNano=(8, _time),
    attributes=(9, _ATTRIBUTE),
    links=(13, _message(traceId=(1, _id), spanId=(2, _id))),
    status=(15, _message(message=(2, _text), code=(3, _integer))),
)
_RESOURCE_SPANS = _message(
    resource=(1, _message(attributes=(1, _ATTRIBUTE))),
    scopeSpans=(2, _message(scope=(1, _message(name=(1, _text), version=(2, _text))), spans=(2, _SPAN))),
)


def encode_request(request: Mapping[str, Any]) -> bytes:
    """Encode an `ExportTraceServiceRequest` that is given in its JSON form."""
    return _fields({"resourceSpans": (1, _RESOURCE_SPANS)}, request)


def decode_partial_success(reply: bytes) -> tuple[int, str]:
    """Return the number of rejected spans and the message of an `ExportTraceServiceResponse`. Raises
    `ValueError`.
    """
    integers, texts = _decode(_decode(reply)[1].get(1, b""))
    return integers.get(1, 0), texts.get(2, b"").decode(errors="replace")


def _decode(data: bytes) -> tuple[dict[int, int], dict[int, bytes]]:
    """Return a message's varints and its other fields, by number."""
    integers: dict[int, int] = {}
    others: dict[int, bytes] = {}
    at = 0
    while at < len(data):
        key, at = _read_varint(data, at)
        number, wire_type = divmod(key, 8)
        if wire_type == VARINT:
            integers[number], at = _read_varint(data, at)
            continue
        if wire_type == BYTES:
            size, at = _read_varint(data, at)
        elif wire_type in (FIXED_64, FIXED_32):
            size = 8 if wire_type == FIXED_64 else 4
        else:
            raise ValueError(f"invalid wire type {wire_type}")
        others[number], at = data[at : at + size], at + size
    return integers, others


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    number = 0
    for count, byte in enumerate(data[at : at + 10]):
        number |= (byte & 0x7F) << 7 * count
        if byte < 0x80:
            return number, at + count + 1
    raise ValueError("unfinished varint")
