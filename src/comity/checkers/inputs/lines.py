"""The `Format` descriptor, and line readers that limit the length of a line."""

from collections.abc import Callable, Iterator
from typing import BinaryIO, Literal

import msgspec

from comity.checkers.errors import HistoryError
from comity.checkers.history import Event
from comity.checkers.inputs.interpreter import Interpreter, Records
from comity.checkers.semantics import Semantics
from comity.parsing.decoding import WRONG_ENCODING

LINE_LIMIT_BYTES = 16 * 1024 * 1024


class Format(msgspec.Struct, frozen=True, kw_only=True):
    """A history file format."""

    name: str
    summary: str
    recognises: Callable[[bytes], bool]
    """Returns True if a file that starts with the given bytes may be in this format."""
    parse: Callable[[BinaryIO], Records]
    """Yields (1-based line number, fields) from a stream in bounded memory. Raises `HistoryError`, without a
    source, for malformed input.
    """
    semantics: Semantics = Semantics()
    """The format's conventions for initial values, nil reads and failed cas operations."""
    cas_error: Literal["omit", "keep"] = "keep"
    """What "compare-failed" does with a cas that failed with an error other than precondition-failed."""
    reuse: bool = False
    """True if a process may continue after an indeterminate operation."""
    allows_ambiguity: bool = False
    """True if, once the user has named this format, an event may lack its process even when operations
    overlap or other events have one.
    """

    def events(self, stream: BinaryIO, interpreter: Interpreter | None = None) -> Iterator[tuple[int, Event]]:
        """Parse and interpret a stream, and yield (1-based line number, event)."""
        interpreter = interpreter or Interpreter()
        return interpreter.events(
            self.parse(stream), self.semantics.failed_cas, self.cas_error, self.allows_ambiguity
        )


def split_lines(stream: BinaryIO) -> Iterator[tuple[int, bytes]]:
    """Yield (line number, line) from a stream. Raises `HistoryError` if a line is too long."""
    number = 0
    while text := stream.readline(LINE_LIMIT_BYTES + 1):
        number += 1
        if len(text) > LINE_LIMIT_BYTES:
            raise HistoryError(f"the line is longer than {LINE_LIMIT_BYTES} bytes", "", number)
        yield number, text


def text_lines(stream: BinaryIO) -> Iterator[tuple[int, str]]:
    """Yield (line number, decoded line) from a stream. Raises `HistoryError` for invalid UTF-8."""
    for number, line in split_lines(stream):
        try:
            yield number, line.decode().replace("\r\n", "\n")
        except UnicodeDecodeError:
            raise HistoryError(WRONG_ENCODING, "", number) from None
