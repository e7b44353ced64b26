"""Reads RESP replies with their types, and formats them as redis-cli does.

hiredis cannot do the reading, because it returns the same value for a status and a string.
"""

from typing import BinaryIO, NamedTuple

from comity.formats.errors import ProtocolError
from comity.formats.inline import quoted

_LENGTH_PREFIXED = ("$", "=", "!")
_LABELS = {"-": b"(error) ", "!": b"(error) ", ":": b"(integer) ", ",": b"(double) ", "(": b"(big number) "}
_AGGREGATES = {"*": (")", "array"), ">": (")", "push"), "~": ("~", "set"), "%": ("#", "hash")}
"""By type: the character after an element's number, and the name of an empty one."""


class Reply(NamedTuple):
    """One reply of RESP2 or RESP3. `kind` is its type character, which is "_" for every null."""

    kind: str
    text: bytes = b""
    items: tuple[Reply, ...] = ()

    @property
    def is_error(self) -> bool:
        """Whether this is an error reply."""
        return self.kind in "-!"


def read_reply(stream: BinaryIO) -> Reply:
    """Read one reply. Raise `EOFError` if the stream ends first, and `ProtocolError` if it is not RESP."""
    line = stream.readline()
    if not line.endswith(b"\n"):
        raise EOFError
    kind, text = chr(line[0]), line[1:-2]
    if kind in "+-:,(#_":
        return Reply(kind, text)
    if kind not in (*_LENGTH_PREFIXED, *_AGGREGATES) or not text.removeprefix(b"-").isdigit():
        raise ProtocolError(f"the server's reply is not RESP: {line[:40]!r}")
    if (size := int(text)) < 0:
        return Reply("_")
    if kind in _AGGREGATES:
        return Reply(kind, items=tuple(read_reply(stream) for _ in range(2 * size if kind == "%" else size)))
    if len(data := stream.read(size + 2)) < size + 2:
        raise EOFError
    return Reply(kind, data[len("txt:") if kind == "=" else 0 : size])


def raw_text(reply: Reply) -> bytes:
    """Return the bare values of a reply, one on each line."""
    if reply.kind == "#":
        return b"(true)" if reply.text == b"t" else b"(false)"
    parts = [raw_text(item) for item in reply.items]
    if reply.kind == "%":
        parts = [b"%b %b" % pair for pair in zip(parts[::2], parts[1::2], strict=True)]
    return b"\n".join(parts) or reply.text


def formatted_text(reply: Reply, indent: int = 0) -> bytes:
    """Return a reply with quoted strings, numbered elements and the names of types.

    Lines after the first begin with `indent` spaces.
    """
    if reply.kind == "_":
        return b"(nil)"
    if reply.kind == "$":
        return quoted(reply.text)
    if reply.kind not in _AGGREGATES:
        return _LABELS.get(reply.kind, b"") + raw_text(reply)
    mark, name = _AGGREGATES[reply.kind]
    if not reply.items:
        return f"(empty {name})".encode()
    width = len(str(len(reply.items) // 2 if reply.kind == "%" else len(reply.items)))
    parts = [formatted_text(item, indent + width + 2) for item in reply.items]
    if reply.kind == "%":
        parts = [b"%b => %b" % pair for pair in zip(parts[::2], parts[1::2], strict=True)]
    lines = (f"{number:{width}}{mark} ".encode() + part for number, part in enumerate(parts, 1))
    return (b"\n" + b" " * indent).join(lines)
