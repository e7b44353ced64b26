"""Maelstrom's protocol: one JSON object a line, with src, dest and body."""

from __future__ import annotations

from typing import Any

import msgspec

Body = dict[str, Any]

NOT_SUPPORTED, MALFORMED, NO_SUCH_KEY, PRECONDITION_FAILED = 10, 12, 20, 22
DEFINITE = frozenset({1, 10, 11, 12, 14, 20, 21, 22, 30})
"""Codes of errors which say that a request has not happened and never will."""
UNREADABLE = (msgspec.DecodeError, ValueError, RecursionError)
OVERHEAD_BYTES = 200
"""About what Python needs to keep one thing, beside its bytes."""


class Misbehaved(Exception):
    """A program has crashed, flooded the network or broken the protocol. The run ends."""

    def __init__(self, node: str, words: str) -> None:
        super().__init__(f"{node} {words}")
        self.node = node


class _Unread(msgspec.Struct, gc=False):
    """Any object: its syntax is checked, and nothing is made of it."""


class Envelope(msgspec.Struct, gc=False):
    """What the network needs to know of a line."""

    src: str
    dest: str
    body: _Unread


class Opened(msgspec.Struct):
    """A line with its body read."""

    src: str
    dest: str
    body: Body


class Message(msgspec.Struct, gc=False):
    """A line on its way."""

    sender: str
    """Who printed it. A node that passes a request on may leave the client's name in src."""
    receiver: str
    line: bytes
    sent_ns: int
    due_ns: int
    dropped: str = ""
    """Why it does not arrive: partition, loss or kill."""

    def opened(self) -> Opened:
        """Raises `Misbehaved`."""
        try:
            return _open(self.line)
        except UNREADABLE as error:
            raise nonsense(self.sender, self.line, error) from None


envelope_of = msgspec.json.Decoder(Envelope).decode
_open = msgspec.json.Decoder(Opened).decode
canonical = msgspec.json.Encoder(order="sorted").encode
"""JSON that is equal where values are; unlike Python it tells true from 1."""


def line_of(sender: str, receiver: str, body: Body) -> bytes:
    """Without its newline."""
    return msgspec.json.encode(Opened(sender, receiver, body))


def printable(data: bytes | bytearray, most: int = 300) -> str:
    """The beginning of what a program printed, such that it cannot command a terminal."""
    text = data[:most].decode(errors="replace") + "…" * (len(data) > most)
    return "".join(each if each.isprintable() or each in "\n\t" else "\ufffd" for each in text)


def nonsense(node: str, line: bytes, error: Exception) -> Misbehaved:
    """The error for a line that is no message."""
    return Misbehaved(
        node,
        f"printed a line that is not a message ({error}):\n  {printable(line)}\nStandard output must "
        "contain one JSON object per line, with src, dest and body. Print everything else to standard "
        "error.",
    )
