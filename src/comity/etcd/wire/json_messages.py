"""Messages and errors in the JSON of etcd's gateway: protobuf's mapping, with the fields' original names."""

import json
import re
from collections.abc import Iterator
from http import HTTPStatus
from typing import Any

from google.protobuf import json_format
from google.protobuf.message import Message

from comity.etcd.wire.calls import CallError, Code
from comity.etcd.wire.limits import Limits
from comity.etcd.wire.methods import Method
from comity.etcd.wire.running import too_large
from comity.parsing import TOO_DEEP, is_json_too_deep

MAX_TOKENS = 50_000
"""The most brackets, commas and quotes in a body, which bounds how long its parsing stalls other clients."""
TOKENS_PER_OPERATION = 200
"""With a raised limit on transactions, each place needs this many: for a comparison and two operations."""
PIECE_BYTES = 16 << 10
"""A larger response is converted in pieces."""
_BASE64 = re.compile(r"[A-Za-z0-9+/_\r\n-]*={0,2}[\r\n]*")
_SPACE = re.compile(r"[ \t\r\n]*")
_HTTP_STATUS = {
    Code.CANCELLED: 408,
    Code.INVALID_ARGUMENT: 400,
    Code.DEADLINE_EXCEEDED: 504,
    Code.NOT_FOUND: 404,
    Code.ALREADY_EXISTS: 409,
    Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.FAILED_PRECONDITION: 400,
    Code.ABORTED: 409,
    Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501,
    Code.UNAVAILABLE: 503,
    Code.UNAUTHENTICATED: 401,
}


def parse_requests(body: bytes, method: Method, limits: Limits) -> list[Any]:
    """Return the requests in a body, of which a unary call has one. Raises `CallError`."""
    if sum(map(body.count, b'{[]},"')) > max(MAX_TOKENS, TOKENS_PER_OPERATION * limits.txn_ops):
        raise too_large()
    requests = []
    try:
        if is_json_too_deep(body):
            raise ValueError(TOO_DEEP)
        for document in _documents(body.decode()):
            request = method.request()
            _prepare(document, request.DESCRIPTOR)
            requests.append(json_format.ParseDict(document, request))
        if len(requests) > 1 and not method.is_streaming:
            raise ValueError("the body has more than one JSON object")
    except (ValueError, TypeError, OverflowError, json_format.ParseError) as error:
        problem = f"the request is no valid {method.request.__name__}, and was not executed: {error}"
        raise CallError(Code.INVALID_ARGUMENT, problem[:500]) from None
    if any(request.ByteSize() > limits.request_bytes for request in requests):
        raise too_large()
    return requests if requests or method.is_streaming else [method.request()]


def _documents(text: str) -> Iterator[object]:
    decoder, at = json.JSONDecoder(), 0
    while (space := _SPACE.match(text, at)) and space.end() < len(text):
        document, at = decoder.raw_decode(text, space.end())
        yield document


def _prepare(document: object, descriptor: Any) -> None:
    """Remove unknown fields, as etcd does, and raise `ValueError` where `json_format` would guess.

    It skips stray characters in base64 and unknown names of enum values, so it would act on another key or
    compare something else. It also crashes on a field's name that is not valid Unicode.
    """
    if not isinstance(document, dict):
        raise ValueError(f"a {descriptor.name} must be a JSON object")
    fields = {name: field for field in descriptor.fields for name in (field.name, field.json_name)}
    for name, found in list(document.items()):
        if name not in fields:
            del document[name]
            continue
        for value in found if isinstance(found, list) else [found]:
            if value is not None:
                _check_value(value, fields[name])


def _check_value(value: object, field: Any) -> None:
    if field.message_type is not None:
        _prepare(value, field.message_type)
    elif field.type == field.TYPE_BYTES and not (isinstance(value, str) and _BASE64.fullmatch(value)):
        raise ValueError(f"{field.name} must be in base64")
    elif field.enum_type is not None and type(value) is not int:
        names = list(field.enum_type.values_by_name)
        if value not in names:
            raise ValueError(f"{field.name} must be one of {', '.join(names)}")


def _encode(value: object) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def _whole(message: Any) -> bytes:
    return _encode(json_format.MessageToDict(message, preserving_proto_field_name=True))


def pieces_of(message: Any) -> Iterator[bytes]:
    """Yield the JSON of a message in pieces, each of which takes little time."""
    if message.ByteSize() <= PIECE_BYTES:
        yield _whole(message)
        return
    before = b"{"
    for field, value in message.ListFields():
        yield b'%b"%b":' % (before, field.name.encode())
        before = b","
        if isinstance(value, Message):
            yield from pieces_of(value)
        elif isinstance(value, bytes | str | int):
            yield _whole(type(message)(**{field.name: value})).partition(b":")[2][:-1]
        else:
            for index, each in enumerate(value):
                yield b"," if index else b"["
                if isinstance(each, Message):
                    yield from pieces_of(each)
                else:
                    yield _whole(type(message)(**{field.name: [each]})).partition(b":")[2][1:-2]
            yield b"]"
    yield b"}"


def http_status(error: CallError) -> int:
    """Return the HTTP status of an error."""
    return _HTTP_STATUS.get(error.code, 500)


def unary_error(error: CallError) -> bytes:
    """Return the body of a failed unary call."""
    return _encode({"error": error.message, "code": error.code, "message": error.message})


def stream_error(error: CallError) -> bytes:
    """Return the last line of a failed stream."""
    status = HTTPStatus(http_status(error))
    fields = {"grpc_code": error.code, "http_code": status, "message": error.message}
    return _encode({"error": {**fields, "http_status": status.phrase}}) + b"\n"
