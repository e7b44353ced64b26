"""Parsers for history files. The format is detected from the file's content.

To add a format, define a `Format` and list it in `FORMATS`. Its parser only finds each event's fields:
`Interpreter` decides what they mean.
"""

import gzip
import io
import os
import sys
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain
from typing import BinaryIO, NamedTuple, cast

from msgspec.structs import replace

from comity.checkers.ambiguity import CONTRADICTING_TIMES, in_order_of_times
from comity.checkers.errors import HistoryError
from comity.checkers.history import Event, History, HistoryBuilder, Operation
from comity.checkers.inputs.edn_events import ELLE_EDN, JEPSEN_EDN, KNOSSOS_EDN, PORCUPINE_KV
from comity.checkers.inputs.interpreter import Interpreter
from comity.checkers.inputs.jepsen_log import JEPSEN_LOG
from comity.checkers.inputs.json_array import JSON_ARRAY
from comity.checkers.inputs.json_lines import JSON_LINES, JsonLinesWriter, write_history
from comity.checkers.inputs.lines import LINE_LIMIT_BYTES, Format
from comity.checkers.inputs.shape import guess_type, split_independent, split_independent_batches
from comity.checkers.semantics import Semantics
from comity.parsing import UnreadableText, utf8_stream

__all__ = [
    "FORMATS",
    "JSON_LINES",
    "LINE_LIMIT_BYTES",
    "Format",
    "Interpreter",
    "JsonLinesWriter",
    "Reading",
    "detect",
    "interpret_history",
    "open_history",
    "read_events",
    "read_history",
    "stream_history",
    "write_history",
]

FORMATS: dict[str, Format] = {
    each.name: each
    for each in (JSON_LINES, JSON_ARRAY, JEPSEN_LOG, PORCUPINE_KV, ELLE_EDN, JEPSEN_EDN, KNOSSOS_EDN)
}
"""The supported formats by name, in detection order."""
ALIASES = {"maelstrom": "jepsen-edn", "json": "json-lines", "porcupine": "porcupine-kv", "elle": "elle-edn"}
ALIASES |= {"knossos": "knossos-edn", "jepsen": "jepsen-edn"}

SNIFF_BYTES = 16384
"""The number of bytes at the start of a file from which its format is detected."""
QUOTED_CHARACTERS = 60
"""How much of its first line the error for an unrecognized file shows."""
BATCH_BYTES = 8 << 20
"""Input bytes per batch when a history is streamed."""
PROGRESS_INTERVAL_EVENTS = 10_000
STANDARD_INPUT = "-"
GZIP_MAGIC = b"\x1f\x8b"
GZIP_ERRORS = (EOFError, gzip.BadGzipFile, zlib.error)


class Reading(NamedTuple):
    """A parsed history, with its format and inferred data type."""

    history: History
    format: str
    """The name of the format."""
    data_type: str | None
    """The data type inferred from the operations, or None if it cannot be inferred."""
    semantics: Semantics
    """The format's conventions for initial values, nil reads and failed cas operations."""


def detect(head: bytes, source: str = "") -> Format:
    """Return the format of a file that starts with `head`. Raises `HistoryError` if none matches."""
    for candidate in FORMATS.values():
        if candidate.recognises(head):
            return candidate
    line = head.strip().partition(b"\n")[0].strip().decode(errors="replace")
    quoted = repr(line[:QUOTED_CHARACTERS]) + ("..." if len(line) > QUOTED_CHARACTERS else "")
    start = f": it starts with {quoted}" if line else ""
    raise HistoryError(
        f"unrecognized history format{start}; the supported formats are {', '.join(FORMATS)}", source
    )


def format_named(name: str) -> Format:
    """Return the format with the given name or alias. Raises `HistoryError` if there is none."""
    chosen = FORMATS.get(ALIASES.get(name, name))
    if chosen is None:
        raise HistoryError(f"unknown history format {name!r}: choose from {', '.join([*FORMATS, *ALIASES])}")
    return chosen


@contextmanager
def _open(source: str) -> Iterator[BinaryIO]:
    """Open a file or standard input, and decompress it if its name or its first bytes indicate gzip."""
    with sys.stdin.buffer if source == STANDARD_INPUT else open(source, "rb", buffering=1 << 18) as stream:
        start = stream.peek(2) if isinstance(stream, io.BufferedReader) else b""
        if source.endswith(".gz") or start.startswith(GZIP_MAGIC):
            with gzip.GzipFile(fileobj=stream, mode="rb") as unpacked:
                yield cast(BinaryIO, unpacked)
        else:
            yield stream


class _PeekedStream:
    """A UTF-8 stream whose first bytes were read for format detection and are replayed."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = utf8_stream(stream)
        self.head = self._unread_head = self._stream.read(SNIFF_BYTES)
        self.bytes_read = 0
        """The bytes of the lines read after the one in which `head` ends, since the caller last reset this
        counter.
        """

    def read(self, size: int) -> bytes:
        """Return the unread part of `head`, or else up to `size` further bytes."""
        data, self._unread_head = self._unread_head or self._stream.read(size), b""
        self.bytes_read += len(data)
        return data

    def readline(self, limit: int = -1) -> bytes:
        """Read one line, like `BinaryIO.readline`."""
        if not self._unread_head:
            line = self._stream.readline(limit)
            self.bytes_read += len(line)
            return line
        end = self._unread_head.find(b"\n") + 1
        if end:
            line, self._unread_head = self._unread_head[:end], self._unread_head[end:]
            return line
        line, self._unread_head = self._unread_head, b""
        return line + self._stream.readline(limit)


def _choose_format(stream: BinaryIO, source: str, format_name: str | None) -> tuple[Format, _PeekedStream]:
    try:
        peeked = _PeekedStream(stream)
    except GZIP_ERRORS as error:
        raise HistoryError(f"not a valid gzip file: {error}", source) from None
    except UnreadableText as error:
        raise HistoryError(str(error), source) from None
    chosen = format_named(format_name) if format_name is not None else detect(peeked.head, source)
    if format_name == "json" and JSON_ARRAY.recognises(peeked.head):
        chosen = JSON_ARRAY
    if format_name is None:
        chosen = replace(chosen, allows_ambiguity=False)
    else:
        chosen = replace(chosen, semantics=replace(chosen.semantics, alternative=None))
    return chosen, peeked


def read_events(
    path: str | os.PathLike[str],
    format_name: str | None = None,
    progress: Callable[[int], None] | None = None,
) -> Iterator[tuple[int, Event]]:
    """Yield (line number, event) for each event of a file, in bounded memory.

    `progress` is called periodically with the number of bytes read so far. Raises `HistoryError` with file,
    line and reason for a malformed event, and `OSError` if the file cannot be read.
    """
    source = os.fspath(path)
    with _open(source) as stream:
        chosen, peeked = _choose_format(stream, source, format_name)
        yield from _numbered_events(chosen, peeked, stream, source, progress)


def _numbered_events(
    chosen: Format,
    peeked: _PeekedStream,
    stream: BinaryIO,
    source: str,
    progress: Callable[[int], None] | None,
    interpreter: Interpreter | None = None,
) -> Iterator[tuple[int, Event]]:
    """Yield (line number, event), reporting progress and adding `source` to errors."""
    count = 0
    try:
        for count, located in enumerate(chosen.events(cast(BinaryIO, peeked), interpreter), start=1):
            yield located
            if progress is not None and count % PROGRESS_INTERVAL_EVENTS == 0:
                progress(_position(stream))
    except HistoryError as error:
        raise error.at(source, error.line) from None
    except GZIP_ERRORS as error:
        raise HistoryError(f"not a valid gzip file: {error}", source) from None
    except UnreadableText as error:
        raise HistoryError(str(error), source) from None
    if progress is not None:
        progress(_position(stream))


def _position(stream: BinaryIO) -> int:
    """Return the offset in the underlying file (for gzip, in compressed bytes), or 0 if it is unknown."""
    raw = getattr(stream, "fileobj", None) or stream
    try:
        return int(raw.tell())
    except OSError, ValueError:
        return 0


def open_history(
    path: str | os.PathLike[str],
    format_name: str | None = None,
    progress: Callable[[int], None] | None = None,
    *,
    order: str | None = None,
) -> Reading:
    """Read a whole history file and infer its format and data type.

    The path "-" is standard input, and a gzip file is decompressed. `order` is "lines" or "times", for a file
    in which they disagree. Raises the errors of `read_events`, and `HistoryError` if the events do not form a
    valid history.
    """
    return interpret_history(path, format_name, progress, Interpreter(order=order))


def interpret_history(
    path: str | os.PathLike[str],
    format_name: str | None,
    progress: Callable[[int], None] | None,
    interpreter: Interpreter,
) -> Reading:
    """Read a history file like `open_history`, with an interpreter that collects the guesses."""
    source = os.fspath(path)
    with _open(source) as stream:
        chosen, peeked = _choose_format(stream, source, format_name)
        builder = HistoryBuilder(reuse=chosen.reuse)
        add = builder.add
        for number, event in _numbered_events(chosen, peeked, stream, source, progress, interpreter):
            try:
                add(event)
            except HistoryError as error:
                raise error.at(source, number) from None
    history = builder.build()
    if interpreter.has_contradicting_times and interpreter.order == "times":
        return _reading_of(in_order_of_times(history), chosen, interpreter)
    reading = _reading_of(history, chosen, interpreter)
    reading.history.has_contradicting_times = interpreter.has_contradicting_times
    return reading


def _reading_of(as_written: History, chosen: Format, interpreter: Interpreter) -> Reading:
    history = split_independent(as_written)
    if history is not as_written:
        interpreter.guesses.add("keys_in_values")
    return Reading(history, chosen.name, guess_type(history), chosen.semantics)


@contextmanager
def stream_history(
    path: str | os.PathLike[str],
    format_name: str | None = None,
    progress: Callable[[int], None] | None = None,
    interpreter: Interpreter | None = None,
) -> Iterator[tuple[Reading, Iterator[list[Operation]]]]:
    """Open a history file for reading in bounded memory.

    Yields a `Reading` of the first batch, and an iterator over all operations in batches. Each batch is in
    completion order, except the last, which also has the operations that never completed and is in invocation
    order. A stream cannot be sorted, so times that contradict its order raise `HistoryError`.
    """
    source, interpreter = os.fspath(path), interpreter or Interpreter()
    with _open(source) as stream:
        chosen, peeked = _choose_format(stream, source, format_name)
        builder = HistoryBuilder(reuse=chosen.reuse)

        def completed() -> Iterator[list[Operation]]:
            """Yield the operations that complete in each `BATCH_BYTES` of input, then all remaining ones."""
            for number, event in _numbered_events(chosen, peeked, stream, source, progress, interpreter):
                try:
                    builder.add(event)
                except HistoryError as error:
                    raise error.at(source, number) from None
                if interpreter.has_contradicting_times:
                    hint = "pass --order lines to ignore them, or sort the file by time, or pass --whole"
                    raise HistoryError(f"{CONTRADICTING_TIMES}: {hint}", source, number)
                if peeked.bytes_read > BATCH_BYTES:
                    peeked.bytes_read = 0
                    yield builder.take()
            yield list(builder.build().operations)

        batches = filter(None, completed())
        first: list[Operation] = next(batches, [])
        as_written = History(first, (), 0)
        reading = _reading_of(as_written, chosen, interpreter)
        yield reading, split_independent_batches(chain([first], batches), reading.history is not as_written)


def read_history(
    path: str | os.PathLike[str],
    format_name: str | None = None,
    progress: Callable[[int], None] | None = None,
    *,
    order: str | None = None,
) -> History:
    """Read a history file like `open_history`, but return only the history."""
    return open_history(path, format_name, progress, order=order).history
