"""Detects the encoding of text, and converts the text to UTF-8 with line feeds."""

from __future__ import annotations

import codecs
import io
import re
from typing import Any, BinaryIO, cast

CHUNK_BYTES = 1 << 16

_ENCODINGS = (
    # The byte order mark of UTF-32LE starts with that of UTF-16LE, so it comes first.
    (rb"\xff\xfe\0\0|\0\0\xfe\xff", "utf-32"),
    (rb"\xff\xfe|\xfe\xff", "utf-16"),
    # Without a mark, the zero bytes of two leading Latin characters reveal UTF-16.
    (rb"[\t-~]\0[^\0]\0", "utf-16-le"),
    (rb"\0[\t-~]\0[^\0]", "utf-16-be"),
)
"""Pairs of a pattern for the first bytes of a text and the codec that it indicates."""


class UnreadableText(OSError):
    """Input is in an unsupported encoding or past a limit.

    It is an `OSError` with the reason in `strerror`, so that readers report it like a missing file.
    """

    def __init__(self, reason: str, path: str = "") -> None:
        super().__init__(None, reason, path)

    def __str__(self) -> str:
        return f"{self.filename}: {self.strerror}" if self.filename else str(self.strerror)


def encoding_of(head: bytes) -> str:
    """Return the name of the codec for text that starts with `head`."""
    return next((name for start, name in _ENCODINGS if re.match(start, head)), "utf-8")


def wrong_encoding(encoding: str = "utf-8") -> str:
    """Return the reason and the remedy for input that `encoding` cannot decode."""
    return f"not {encoding[:6].upper()} text; save the file as UTF-8"


def to_utf8(data: bytes, *, allow_binary: bool = False) -> bytes:
    """Return `data` as UTF-8 with line feeds and without a byte order mark. Raises `UnreadableText`.

    With `allow_binary`, bytes that are invalid in UTF-8 are kept.
    """
    encoding = encoding_of(data)
    if encoding != "utf-8" or not allow_binary:
        try:
            data = data.decode(encoding).encode()
        except UnicodeDecodeError as error:
            line = data[: error.start].decode(encoding, "replace").count("\n") + 1
            raise UnreadableText(f"line {line} is {wrong_encoding(encoding)}") from None
    return data.removeprefix(codecs.BOM_UTF8).replace(b"\r\n", b"\n").replace(b"\r", b"\n")


class _Transcoder(io.RawIOBase):
    """A stream of the UTF-8 form of `head` and the rest of `stream`, with line feeds."""

    def __init__(self, head: bytes, stream: BinaryIO) -> None:
        self._head, self._stream, self._encoding = head, stream, encoding_of(head)
        self._decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(self._encoding)(), True)
        self._converted = b""
        """The converted bytes that have not been read yet."""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._converted:
            chunk, self._head = self._head or self._stream.read(CHUNK_BYTES), b""
            try:
                self._converted = self._decoder.decode(chunk, not chunk).encode()
            except UnicodeDecodeError:
                raise UnreadableText(wrong_encoding(self._encoding)) from None
            if not chunk:
                break
        count = min(len(buffer), len(self._converted))
        buffer[:count], self._converted = self._converted[:count], self._converted[count:]
        return count


def utf8_stream(stream: BinaryIO, head_bytes: int) -> tuple[bytes, BinaryIO]:
    """Return up to `head_bytes` of a text as UTF-8 without a byte order mark, and a stream of the rest.

    UTF-8 passes through at no cost, so the caller validates it and accepts CRLF. Other encodings, and text
    whose first lines end in a lone CR, are converted. For those, this function and the returned stream may
    raise `UnreadableText`.
    """
    head = stream.read(head_bytes)
    has_only_returns = b"\r" in head[:-1] and b"\n" not in head
    if encoding_of(head) != "utf-8" or has_only_returns:
        stream = cast(BinaryIO, io.BufferedReader(_Transcoder(head, stream), CHUNK_BYTES))
        head = stream.read(head_bytes)
    return head.removeprefix(codecs.BOM_UTF8), stream
