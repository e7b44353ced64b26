"""Maelstrom's wire protocol: one JSON object per line, with src, dest and body."""

from typing import Any

import msgspec

Body = dict[str, Any]

NOT_SUPPORTED, MALFORMED, NO_SUCH_KEY, PRECONDITION_FAILED = 10, 12, 20, 22
DEFINITE_ERRORS = frozenset({1, 10, 11, 12, 14, 20, 21, 22, 30})
"""Maelstrom's definite error codes: the request did not take effect and never will."""
DECODE_ERRORS = (msgspec.DecodeError, ValueError, RecursionError)
OVERHEAD_BYTES = 200
"""Approximate Python memory overhead per stored object, in addition to its payload."""


class NodeError(Exception):
    """A node's program crashed, flooded the network or broke the protocol, which ends the run."""

    def __init__(self, node: str, reason: str) -> None:
        super().__init__(f"{node} {reason}")
        self.node = node


class _SkippedBody(msgspec.Struct, gc=False):
    """A JSON object whose syntax is validated but whose content is skipped."""


class Envelope(msgspec.Struct, gc=False):
    """The routing fields of a message; the body is left unparsed."""

    src: str
    dest: str
    body: _SkippedBody


class ParsedMessage(msgspec.Struct):
    """A message with its body parsed."""

    src: str
    dest: str
    body: Body


class Message(msgspec.Struct, gc=False):
    """A message in the simulated network."""

    sender: str
    """The actual sender. It can differ from src, because a node may forward a request in the
    client's name.
    """
    receiver: str
    line: bytes
    sent_ns: int
    due_ns: int
    dropped: str = ""
    """Why the message was dropped ("partition", "loss" or "kill"), or ""."""

    def parse(self) -> ParsedMessage:
        """Parse the message, including its body. Raises `NodeError` if it is malformed."""
        try:
            return _decode_with_body(self.line)
        except DECODE_ERRORS as error:
            raise malformed_line_error(self.sender, self.line, error) from None


envelope_of = msgspec.json.Decoder(Envelope).decode
_decode_with_body = msgspec.json.Decoder(ParsedMessage).decode
canonical = msgspec.json.Encoder(order="sorted").encode
"""Encodes JSON with sorted keys, for comparing values. Unlike Python's ==, this distinguishes true from 1."""


def encode_line(sender: str, receiver: str, body: Body) -> bytes:
    """Encode a message as one line, without the newline."""
    return msgspec.json.encode(ParsedMessage(sender, receiver, body))


def printable(data: bytes | bytearray, max_length: int = 300) -> str:
    """Truncate a program's output to `max_length` bytes and replace control characters other than newline and
    tab, so that it is safe to print.
    """
    text = data[:max_length].decode(errors="replace")
    if len(data) > max_length:
        text += "…"
    return "".join(each if each.isprintable() or each in "\n\t" else "\ufffd" for each in text)


def malformed_line_error(node: str, line: bytes, error: Exception) -> NodeError:
    """Return the error for an output line that is not a valid message."""
    return NodeError(
        node,
        f"printed a line that is not a message ({error}):\n  {printable(line)}\nStandard output must "
        "contain one JSON object per line, with src, dest and body. Print everything else to standard "
        "error.",
    )
