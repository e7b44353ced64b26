"""A history as one JSON array of events, read event by event whatever its layout."""

import codecs
import json
import re
from typing import BinaryIO

from comity.checkers.errors import HistoryError
from comity.checkers.inputs.interpreter import Records
from comity.checkers.inputs.json_lines import parse_fields
from comity.checkers.inputs.lines import LINE_LIMIT_BYTES, Format
from comity.parsing import TOO_DEEP
from comity.parsing.decoding import CHUNK_BYTES, WRONG_ENCODING

_SPACE = re.compile(r"[ \t\r\n]*")
_scan_value = json.JSONDecoder(parse_int=str).raw_decode
"""Finds the end of a value. `parse_fields` then decodes it."""


class _Cursor:
    """A position in a stream of JSON text, which keeps only the unread part of the text in memory."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self._decoder = codecs.getincrementaldecoder("utf-8")()
        self._text, self._position = "", 0
        self.line = 1

    def _read_more(self) -> bool:
        """Read at least as much as is unread, so that a long event is scanned few times."""
        unread = self._text[self._position :]
        chunk = self._stream.read(max(CHUNK_BYTES, len(unread)))
        try:
            self._text, self._position = unread + self._decoder.decode(chunk, not chunk), 0
        except UnicodeDecodeError as error:
            line = self.line + unread.count("\n") + error.object.count(b"\n", 0, error.start)
            raise HistoryError(WRONG_ENCODING, "", line) from None
        return bool(chunk)

    def _advance(self, end: int) -> str:
        passed, self._position = self._text[self._position : end], end
        self.line += passed.count("\n")
        return passed

    def peek(self) -> str:
        """Skip white space, and return the next character or "" at the end."""
        while True:
            if space := _SPACE.match(self._text, self._position):
                self._advance(space.end())
            if self._position < len(self._text) or not self._read_more():
                return self._text[self._position : self._position + 1]

    def expect(self, characters: str) -> str:
        """Return the next character without consuming it. Raises `HistoryError` unless it is a given one."""
        found = self.peek()
        if not found:
            raise HistoryError("unterminated array: the file may be truncated", "", self.line)
        if found not in characters:
            wanted = " or ".join(map(repr, characters))
            raise HistoryError(f"not an array of events: expected {wanted}, not {found!r}", "", self.line)
        return found

    def take(self, characters: str) -> str:
        """Consume and return the next character, which must be a given one."""
        self.expect(characters)
        return self._advance(self._position + 1)

    def take_object(self) -> str:
        """Consume and return the text of the object that starts at the cursor."""
        while True:
            try:
                return self._advance(_scan_value(self._text, self._position)[1])
            except RecursionError:
                raise HistoryError(TOO_DEEP, "", self.line) from None
            except json.JSONDecodeError as error:
                reason = f"not JSON: {error.msg.removesuffix(' at').removesuffix(' starting')}"
                line = self.line + self._text.count("\n", self._position, error.pos)
                if len(self._text) - self._position > LINE_LIMIT_BYTES:
                    reason += f", or the event is longer than {LINE_LIMIT_BYTES} bytes"
                elif self._read_more():
                    continue
                raise HistoryError(reason, "", line) from None


def _parse(stream: BinaryIO) -> Records:
    cursor = _Cursor(stream)
    cursor.take("[")
    while cursor.expect("{]") == "{":
        line, text = cursor.line, cursor.take_object().encode()
        if len(text) > LINE_LIMIT_BYTES:
            raise HistoryError(f"the event is longer than {LINE_LIMIT_BYTES} bytes", "", line)
        try:
            fields = parse_fields(text)
        except HistoryError as error:
            raise error.at("", line) from None
        if fields is not None:
            yield line, fields
        if cursor.expect(",]") == ",":
            cursor.take(",")
    cursor.take("]")
    if cursor.peek():
        raise HistoryError("text follows the array of events", "", cursor.line)


def _recognises(head: bytes) -> bool:
    # A vector of EDN maps begins in the same way, but its keys are keywords.
    return re.match(rb'\s*\[\s*(?:\{\s*"|\]\s*\Z)', head) is not None


JSON_ARRAY = Format(
    name="json-array",
    summary="one JSON array of events, with the same fields as in json-lines",
    recognises=_recognises,
    parse=_parse,
    reuse=True,
)
