"""Finds the first error in a JSON text that the parser has rejected.

CLIENT ONCE stores error replies, and the libraries' messages and positions change between versions. So this
module reads the text again, token by token. To be quick on a long text, it lets the parser confirm stretches
of it, and reads only the stretch that fails.
"""

import math
import re
from collections.abc import Callable, Iterator
from itertools import accumulate

MAX_DEPTH = 128
"""How deep arrays and objects may be nested."""
STRETCH_BYTES = (32 << 10, 2 << 10, 128)
"""The reader skips long stretches first, and then closes in on the error with shorter ones."""

_NOT_STRUCTURE = bytes(set(range(256)) - set(b'"[]{},'))
_SPACE = re.compile(rb"[ \t\r\n]*")
_SCALAR = re.compile(rb"true|false|null|(-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?)")
_CHARACTERS = re.compile(
    rb'(?:[ !#-\[\]-\xff]+|\\["\\/bfnrt]|\\u(?![dD][89a-fA-F])[0-9a-fA-F]{4}'
    rb"|\\u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2}){1,1000}"
)
"""The bound saves memory."""
_SURROGATE = re.compile(rb"\\u[dD][89a-fA-F][0-9a-fA-F]{2}")
CLOSING = bytes.maketrans(b"[{", b"]}")
_NESTING = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")


def without_escaped_quotes(text: bytes) -> bytes:
    """Return a text of the same length in which every quote starts or ends a string."""
    return text.replace(b"\\\\", b"__").replace(b'\\"', b"__") if b"\\" in text else text


def structure_of(text: bytes) -> bytes:
    """Return the brackets, braces and commas outside strings. This is exact up to a text's first error."""
    marks = without_escaped_quotes(text).translate(None, _NOT_STRUCTURE).replace(b'""', b"")
    return b"".join(marks.split(b'"')[::2])


def depths_in(structure: bytes) -> Iterator[int]:
    """Yield the depth before each bracket or brace of a structure, and that at its end."""
    return accumulate(memoryview(structure.translate(_NESTING, b",")).cast("b"), initial=0)


class _MalformedError(Exception):
    """The argument is the reason. The reader stands at the error."""


class _Reader:
    """Reads a text up to its first error."""

    def __init__(self, text: bytes, parse: Callable[[bytes], object]) -> None:
        self.text = text
        self.parse = parse
        self.position = 0
        self.open = b""
        """The brackets and braces that are not closed yet."""

    def peek(self) -> bytes:
        """Skip white space, and return the next byte, or nothing at the end."""
        self.take(_SPACE)
        return self.text[self.position : self.position + 1]

    def take(self, pattern: re.Pattern[bytes]) -> re.Match[bytes] | None:
        if match := pattern.match(self.text, self.position):
            self.position = match.end()
        return match

    def read(self) -> None:
        """Read the whole text, or raise `_MalformedError`."""
        next_skip = 0
        while True:
            if not self.read_value_or_opening():
                while self.open and self.peek() == self.open[-1:].translate(CLOSING):
                    self.open = self.open[:-1]
                    self.position += 1
                if not self.open:
                    break
                if self.peek() != b",":
                    raise _MalformedError(b"expected ',' or '%b'" % self.open[-1:].translate(CLOSING))
                if self.position >= next_skip:
                    for size in STRETCH_BYTES:
                        while self.skip_stretch(size):
                            pass
                    next_skip = self.position + STRETCH_BYTES[-1]
                self.position += 1
            if self.open.endswith(b"{"):
                self.read_name()
        if self.peek():
            raise _MalformedError(b"trailing characters")

    def read_value_or_opening(self) -> bool:
        """Read a scalar or an empty container, or else the start of a container, and then return true."""
        first = self.peek()
        if first in (b"[", b"{"):
            if len(self.open) == MAX_DEPTH:
                raise _MalformedError(b"recursion limit exceeded (%d levels)" % MAX_DEPTH)
            self.position += 1
            if self.peek() != first.translate(CLOSING):
                self.open += first
                return True
            self.position += 1
        elif first == b'"':
            self.read_string()
        elif not (scalar := self.take(_SCALAR)):
            raise _MalformedError(b"expected value")
        elif scalar[1] and math.isinf(float(scalar[1])):
            self.position = scalar.start()
            raise _MalformedError(b"number out of range")
        return False

    def read_name(self) -> None:
        if self.peek() != b'"':
            raise _MalformedError(b"key must be a string")
        self.read_string()
        if self.peek() != b":":
            raise _MalformedError(b"expected ':'")
        self.position += 1

    def read_string(self) -> None:
        self.position = start = self.position + 1
        while self.take(_CHARACTERS):
            pass
        try:
            self.text[start : self.position].decode()
        except UnicodeDecodeError as error:
            self.position = start + error.start
            raise _MalformedError(b"invalid UTF-8") from None
        if _SURROGATE.match(self.text, self.position):
            raise _MalformedError(b"lone surrogate")
        last = self.text[self.position : self.position + 1]
        if last != b'"':
            reasons = {b"": b"expected '\"'", b"\\": b"invalid escape"}
            raise _MalformedError(reasons.get(last, b"control character in a string"))
        self.position += 1

    def skip_stretch(self, size: int) -> bool:
        """Move from a comma to another within `size` bytes, if the parser finds no error between them."""
        stretch = without_escaped_quotes(self.text[self.position : self.position + size])
        length = stretch.rfind(b",")
        quotes = stretch.count(b'"', 0, length)
        while quotes % 2:  # That comma is inside a string.
            end, length = length, stretch.rfind(b",", 0, stretch.rfind(b'"', 0, length))
            quotes -= stretch.count(b'"', length, end)
        if length <= 0:
            return False
        brackets = self.open + structure_of(stretch[:length]).translate(None, b",")
        try:
            depths = bytes(depths_in(brackets))
        except ValueError:  # A depth is negative, or far too large.
            return False
        if not (still_open := bytes(brackets[depths.rfind(depth)] for depth in range(depths[-1]))):
            return False
        opening = self.open.replace(b"{", b'{"":') + b"null"
        closing = (b",0" if still_open.endswith(b"[") else b',"":0') + still_open[::-1].translate(CLOSING)
        try:
            self.parse(opening + self.text[self.position : self.position + length] + closing)
        except ValueError:
            return False
        self.position += length
        self.open = still_open
        return True


def first_error(text: bytes, parse: Callable[[bytes], object]) -> bytes:
    """Return the error reply for a text for which `parse` raises `ValueError`. Columns count bytes from 1."""
    reader = _Reader(text, parse)
    try:
        reader.read()
    except _MalformedError as error:
        reason = error.args[0]
    else:
        reason = b"unreadable text"
    position = reader.position
    if position == len(text):
        reason += b" but the text ends"
    line, column = text.count(b"\n", 0, position) + 1, position - text.rfind(b"\n", 0, position)
    return b"ERR invalid JSON: %b at line %d column %d" % (reason, line, column)
