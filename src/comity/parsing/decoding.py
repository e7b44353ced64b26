"""Converts text to UTF-8 with line feeds. It is UTF-8, unless a byte order mark says that it is UTF-16."""

import io
from collections.abc import Iterator
from functools import partial
from typing import Any, BinaryIO, cast

import webencodings

CHUNK_BYTES = 1 << 16
WRONG_ENCODING = "not UTF-8 text; save the file as UTF-8"
_BROKEN_UTF16 = "not complete UTF-16 text; save the file as UTF-8"
_HAS_NUL = "not UTF-8 text; save the file as UTF-8 (it has NUL bytes, as UTF-32 and unmarked UTF-16 have)"


class UnreadableText(OSError):
    """Input is in an unsupported encoding or past a limit.

    It is an `OSError` with the reason in `strerror`, so that readers report it like a missing file.
    """

    def __init__(self, reason: str, path: str = "") -> None:
        super().__init__(None, reason, path)

    def __str__(self) -> str:
        return f"{self.filename}: {self.strerror}" if self.filename else str(self.strerror)


def to_utf8(data: bytes, *, allow_binary: bool = False) -> bytes:
    """Return `data` as UTF-8 with line feeds and without a byte order mark. Raises `UnreadableText`.

    With `allow_binary`, bytes that are invalid in UTF-8 are kept.
    """
    errors = "surrogateescape" if allow_binary else "strict"
    try:
        text: str = webencodings.decode(data, webencodings.UTF8, errors)[0]
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding, "replace").count("\n") + 1
        reason = WRONG_ENCODING if error.encoding == "utf-8" else _BROKEN_UTF16
        raise UnreadableText(f"line {line} is {reason}") from None
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise UnreadableText(f"line {line} is {_HAS_NUL}")
    return text.replace("\r\n", "\n").replace("\r", "\n").encode("utf-8", errors)


def utf8_stream(stream: BinaryIO) -> BinaryIO:
    """Return a stream of the text as `to_utf8` returns it with `allow_binary`, so its reader validates each
    line. Reading may raise `UnreadableText`. A line is available as soon as it has arrived.
    """
    return cast(BinaryIO, io.BufferedReader(_ChunkReader(_utf8_chunks(stream)), CHUNK_BYTES))


def _utf8_chunks(stream: BinaryIO) -> Iterator[bytes]:
    chunks = iter(partial(cast(io.BufferedIOBase, stream).read1, CHUNK_BYTES), b"")
    newlines = io.IncrementalNewlineDecoder(None, translate=True)
    try:
        for number, text in enumerate(webencodings.iter_decode(chunks, "utf-8", "surrogateescape")[0]):
            if not number and "\0" in text[:2]:
                raise UnreadableText(_HAS_NUL)
            yield newlines.decode(text).encode("utf-8", "surrogateescape")
    except UnicodeDecodeError:
        raise UnreadableText(_BROKEN_UTF16) from None
    yield newlines.decode("", final=True).encode()


class _ChunkReader(io.RawIOBase):
    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks, self._unread = filter(None, chunks), b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        chunk = self._unread or next(self._chunks, b"")
        count = min(len(buffer), len(chunk))
        buffer[:count], self._unread = chunk[:count], chunk[count:]
        return count
