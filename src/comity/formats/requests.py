"""Parses a client's byte stream into commands: RESP arrays of bulk strings, and inline commands.

`RequestParser` has three paths, which give the same result. A chunk with one short request is split at its
line ends, and its headers are checked against the lengths. A chunk of complete, ordinary arrays goes to
hiredis, which keeps no state between chunks. Anything else is parsed header by header in Python, buffering
only the incomplete command, so a declared count or length takes no memory before its bytes arrive. There, the
short arguments of a long array are again split at their line ends.

hiredis was written for replies: it preallocates for declared counts and accepts types that are invalid in a
request. Chunks that may contain these take the Python path.

`parse_single` is a stateless shortcut that may replace `RequestParser.feed` while `accepts_single` is true.
"""

import re
from collections.abc import Callable
from itertools import compress
from operator import ne
from typing import Any

import hiredis

from comity.formats.errors import ProtocolError
from comity.formats.inline import split_inline
from comity.formats.skipped_requests import RequestSkipper, SkippedRequest

MAX_BULK_BYTES = 512 << 20
"""Redis's limit on a bulk string. Only longer strings are rejected with Redis's own error text."""
MAX_COUNT = (1 << 31) - 1
"""Redis's limit on the number of arguments."""
MAX_LINE_BYTES = 64 << 10
"""The longest header or inline command (Redis: PROTO_INLINE_MAX_SIZE)."""

_ARRAY, _NEWLINE = b"*\n"
_COUNT = re.compile(rb"\*(0|-?[1-9][0-9]{0,18})\r.", re.DOTALL).match
"""Matches an array header, and captures its argument count."""
_LENGTH = re.compile(rb"\$(0|[1-9][0-9]{0,18})\r.", re.DOTALL).match
"""Matches a bulk string header, and captures its length."""
_MIN_COUNT = -(2**63)
_MIN_ARGUMENT_BYTES = len(b"$0\r\n\r\n")
# Type markers that hiredis reads as strings or arrays at a line start, but that are invalid in a request.
_COMMAND_NAME = re.compile(rb"\*\d+\r\n\$\d+\r\n(\w{1,32})\r\n").match
_INVALID_TYPE_MARKER = re.compile(rb"\n[+=(>~|%]").search
_INVALID_AGGREGATE_HEADER = re.compile(rb"\n[>~|%]\d\d").search
_PLUS, _EQUALS, _PARENTHESIS, _GREATER, _TILDE, _BAR, _PERCENT = b"+=(>~|%"
# hiredis preallocates 8 bytes per declared element, and arrays can nest without limit. So counts of two or
# more digits are summed and checked against the size of the chunk.
_COUNT_DIGITS = 2
# While the data is small, joining is the fastest way to check that all elements are bytes.
_join = b"".join
_CHEAP_TO_JOIN_BYTES = 64 << 10
_LONG_BYTES = 4 << 10
"""A first command longer than this is parsed header by header instead of by hiredis."""
_SKIPPING = b"*"
"""The content of the buffer while a request is skipped. The fast paths are taken only if it is empty."""
_SHORT_BYTES = 512
"""A chunk shorter than this is first tried as one request, by splitting it at its line ends."""
_ARRAY_HEADER_BY_LINE_COUNT = {6: b"*2", 8: b"*3"}
"""Maps the line count of a request with two or three arguments to its expected array header."""
_BULK_HEADERS = [b"$%d" % size for size in range(_SHORT_BYTES)]
_SHORT_HEADER_OF = dict(enumerate(_BULK_HEADERS)).get
_MANY_ARGUMENTS, _SPLIT_BYTES = 64, 16 << 10
"""While more arguments than this are missing, the short ones are split off a window of this size."""

VALUE_TOO_LARGE = (
    b"-ERR string exceeds maximum allowed size (proto-max-bulk-len): %d bytes, and the limit is %d; nothing "
    b"was done\r\n"
)
REQUEST_TOO_LARGE = (
    b"-ERR request is larger than %d bytes (client-query-buffer-limit): nothing was done; split it\r\n"
)
TOO_MANY_ARGUMENTS = (
    b"-ERR request has more than %d arguments (bounds.request_arguments): nothing was done; split it\r\n"
)

SINGLE_BYTES, SINGLE_ARGUMENTS = 8 << 10, 32
"""The limits on a request that `parse_single` accepts."""
_SINGLE_LINES = 2 * SINGLE_ARGUMENTS + 1
_MULTI_SPELLINGS = (b"*1\r\n$5\r\nMULTI\r\n", b"*1\r\n$5\r\nmulti\r\n")
_EXEC_SPELLINGS = (b"\r\n$4\r\nEXEC\r\n", b"\r\n$4\r\nexec\r\n")
_AFTER_MULTI = slice(len(_MULTI_SPELLINGS[0]), None)
_STRING_LINES = slice(2, None, 2)
_pack: Callable[[Any], bytes] = hiredis.pack_command  # Its stub allows only tuples of one item.


def parse_single(data: bytes) -> list[bytes] | None:
    """Return the command if `data` is exactly one small array of two or more strings, none of which contains
    CRLF. Otherwise, and for a long request with a string that starts with `*`, return None.

    The headers are not parsed. The result is validated by encoding it again and comparing that with `data`.
    """
    # A pipeline is recognized by its second array header, which saves splitting all of it.
    if len(data) > _SHORT_BYTES and (len(data) > SINGLE_BYTES or b"\r\n*" in data):
        return None
    args = data.split(b"\r\n", _SINGLE_LINES)[_STRING_LINES]
    return args if len(args) > 1 and _pack(tuple(args)) == data else None


class RequestParser:
    """An incremental parser of client commands, which stops at the first error.

    `max_request_bytes` (including headers) and `max_arguments` limit each command. `error` is set once the
    stream is malformed; the commands before that point are still returned.

    If `max_value_bytes` is set, it limits each argument, and a request over a limit does not end the stream:
    a `SkippedRequest` is returned in its place. Only a count or length that Redis rejects is still an error.
    """

    __slots__ = (
        "_buffer",
        "_fast_bytes",
        "_find_large_counts",
        "_missing_arguments",
        "_needed_bytes",
        "_position",
        "_reader",
        "_search_large_count",
        "_searched_offset",
        "_short_bytes",
        "_skipper",
        "declared_arguments",
        "error",
        "max_arguments",
        "max_request_bytes",
        "max_value_bytes",
        "refused_input",
        "unauthenticated",
    )

    def __init__(self, max_request_bytes: int = 16 << 20, max_arguments: int = 1 << 20) -> None:
        self.max_request_bytes = max_request_bytes
        self.max_arguments = max_arguments
        self.max_value_bytes = 0
        self._fast_bytes = max_request_bytes  # No request in a chunk of this size is over a size limit.
        self.declared_arguments = 0
        """The argument count of the last array that was parsed header by header."""
        self._skipper: RequestSkipper | None = None
        self.error: ProtocolError | None = None
        self.unauthenticated = False
        """Whether the reduced limits for unauthenticated clients apply, which changes the error texts."""
        self.refused_input = b""
        """If one of those limits has caused `error`, the input from the start of the request over it."""
        self._short_bytes = min(_SHORT_BYTES, max_request_bytes + 1) if max_arguments > 2 else 0
        """A chunk shorter than this is first tried as one request. 0 disables that path."""
        self._reader = hiredis.Reader()
        # Every count over the limit has as many digits as the limit, or more.
        digits = min(_COUNT_DIGITS, len(str(max_arguments)))
        self._search_large_count = re.compile(rb"\*" + rb"\d" * digits).search
        self._find_large_counts = re.compile(rb"\*(\d{%d,19})" % digits).findall
        # The bytes of the incomplete command, and the parser's progress in it.
        self._buffer = bytearray()
        self._needed_bytes = 0  # Parsing cannot continue until the buffer has this many bytes.
        self._position = 0  # The offset of the next header, or 0 at the start of the command.
        self._searched_offset = 0  # The offset up to which that header was searched for its line end.
        self._missing_arguments = 0  # The number of arguments still to read.

    def set_limits(
        self, max_request_bytes: int, max_arguments: int, *, unauthenticated: bool, max_value_bytes: int = 0
    ) -> None:
        """Change the request limits. A limit that changes must be at least 10."""
        self.max_value_bytes = max_value_bytes
        self._fast_bytes = min(max_request_bytes, max_value_bytes or max_request_bytes)
        self.max_request_bytes, self.max_arguments, self.unauthenticated = (
            max_request_bytes,
            max_arguments,
            unauthenticated,
        )

    def take_refused_input(self) -> bytes:
        """Withdraw `error`, and return `refused_input` for the caller to feed again."""
        data, self.refused_input, self.error = self.refused_input, b"", None
        self._position = self._searched_offset = self._missing_arguments = 0
        return data

    @property
    def pending_bytes(self) -> int:
        """The buffered bytes of an incomplete command: at most `max_request_bytes` plus one line."""
        return len(self._buffer)

    @property
    def expected_bytes(self) -> int:
        """An estimate of the size of the incomplete command, if its other arguments resemble those so far."""
        known = max(len(self._buffer), self._needed_bytes)
        missing = max(0, self._missing_arguments - 1)
        return known + len(self._buffer) * missing // max(1, self.declared_arguments - missing)

    @property
    def accepts_single(self) -> bool:
        """Whether `parse_single` may replace `feed`: no input is buffered, there was no error, and the limits
        allow every command that it returns.
        """
        return (
            not self._buffer
            and self.error is None
            and self._fast_bytes >= SINGLE_BYTES
            and self.max_arguments >= SINGLE_ARGUMENTS
        )

    def feed(self, data: bytes) -> list[list[bytes]]:
        """Return the commands that `data` completes. Malformed input sets `error` instead of raising."""
        if len(data) < self._short_bytes and not self._buffer and self.error is None:
            lines = data.split(b"\r\n")
            if lines[0] == _ARRAY_HEADER_BY_LINE_COUNT.get(len(lines)) and not lines[-1]:
                args = lines[2::2]
                if lines[1:-1:2] == [_BULK_HEADERS[len(word)] for word in args]:
                    return [args]  # The common case.
        commands: list[list[bytes]] = []
        easy = data and data[-1] == _NEWLINE and not self._buffer and not _first_command_is_long(data)
        if easy and self._parse_fast(data, commands):
            return commands
        if self.error is None:
            try:
                while data:
                    data = self._parse_slow(data, commands)
                if self._skipper is not None:
                    self._buffer = bytearray(_SKIPPING)
            except ProtocolError as error:
                # The traceback would keep the buffer alive.
                self.error = error.with_traceback(None)
                self._buffer = bytearray()
        return commands

    def parse_transaction(self, data: bytes) -> list[list[bytes]]:
        """Return the commands after MULTI if small `data` starts with that, ends like the word EXEC, and may
        bypass `feed`. Otherwise return an empty list. The parser's state does not change.
        """
        commands: list[list[bytes]] = []
        is_whole = data.startswith(_MULTI_SPELLINGS) and data.endswith(_EXEC_SPELLINGS)
        if is_whole and len(data) <= SINGLE_BYTES and not self._buffer:
            self._parse_fast(data[_AFTER_MULTI], commands)
        return commands

    def leading_arguments(self, count: int) -> list[bytes]:
        """Return up to `count` complete arguments from the first 16 KiB of the incomplete request."""
        buffer, found = self._buffer, list[bytes]()
        position = header.end() if (header := _COUNT(buffer)) else len(buffer)
        while len(found) < count and (header := _LENGTH(buffer, position)):
            position = header.end() + int(header[1]) + 2
            if position > min(len(buffer), _SPLIT_BYTES):
                break
            found.append(bytes(buffer[header.end() : position - 2]))
        return found

    def skip_incomplete(self, error: bytes) -> SkippedRequest | None:
        """Discard the incomplete request, including the part that has not arrived, and return its stand-in.

        Return None, and change nothing, unless the request is an array whose first header has been read.
        """
        if not self._buffer or not self._missing_arguments:
            return None
        rest = bytes(memoryview(self._buffer)[self._position :])
        skipped = self._begin_skipping(self._missing_arguments, error)
        if start := _COMMAND_NAME(self._buffer):
            skipped.name = bytes(start[1])
        self._buffer = bytearray(_SKIPPING)
        self.feed(rest)
        return skipped

    def _is_skipping(self) -> bool:
        return self._skipper is not None

    def _begin_skipping(self, arguments: int, error: bytes) -> SkippedRequest:
        self._skipper = RequestSkipper(arguments)
        self._position = self._searched_offset = self._missing_arguments = self.declared_arguments = 0
        return SkippedRequest(error)

    # -- fast path: complete arrays, parsed by hiredis

    def _parse_fast(self, data: bytes, commands: list[list[bytes]]) -> bool:
        """Parse `data` with hiredis into the empty list `commands`.

        Return False, and leave the list empty, unless `data` consists only of complete, ordinary arrays.
        """
        if data[0] != _ARRAY or len(data) > self._fast_bytes or self.error is not None:
            return False
        if self._search_large_count(data) is not None and not self._counts_are_plausible(data):
            return False
        # Testing for single bytes as integers is nearly free, so do that before the regular expression.
        foreign = (
            _PLUS in data
            or _EQUALS in data
            or _PARENTHESIS in data
            or _GREATER in data
            or _TILDE in data
            or _BAR in data
            or _PERCENT in data
        ) and _INVALID_TYPE_MARKER(data) is not None
        if foreign and _INVALID_AGGREGATE_HEADER(data) is not None:
            return False
        reader = self._reader
        gets = reader.gets
        more = reader.has_data
        check = _join if len(data) < _CHEAP_TO_JOIN_BYTES else _only_bytes
        try:
            reader.feed(data)
            command = gets()
            while command:
                check(command)
                commands.append(command)
                if not more():
                    if foreign and _encoded(commands) != data:
                        break
                    return True
                command = gets()
        except hiredis.ProtocolError, TypeError:
            pass
        # The reader may hold partial input. Replace it, and let the slow path start over.
        self._reader = hiredis.Reader()
        commands.clear()
        return False

    def _counts_are_plausible(self, data: bytes) -> bool:
        """Return True if the large element counts declared in `data` are each at most `max_arguments`, and
        that many elements can fit in `data`. This bounds the memory that hiredis preallocates.
        """
        counts = [int(count) for count in self._find_large_counts(data)]
        return max(counts) <= self.max_arguments and sum(counts) * _MIN_ARGUMENT_BYTES <= len(data)

    # -- slow path: any input, parsed in Python

    def _parse_slow(self, data: bytes, commands: list[list[bytes]]) -> bytes:
        """Parse a prefix of `data` into `commands`, and return the unparsed rest."""
        if self._skipper is not None:
            after_request = self._skipper.skip(data)
            if after_request is not None:
                self._skipper, self._buffer = None, bytearray()
            return after_request or b""
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._needed_bytes:
                return b""
            end = self._parse_command(self._buffer, 0, commands)
            if end < 0:
                return b""
            rest = bytes(memoryview(self._buffer)[end:])
            self._buffer = bytearray()
            return rest
        if _first_command_is_long(data):
            end = self._parse_command(data, 0, commands)
            if end < 0:
                self._buffer += data
                return b""
            return data[end:]
        # A chunk often ends in a partial array. The arrays before it can take the fast path.
        start = data.rfind(b"\r\n*") + 2
        whole: list[list[bytes]] = []
        if start > 2 and self._parse_fast(data[:start], whole):
            commands += whole
        else:
            start = 0
        while start < len(data):
            end = self._parse_command(data, start, commands)
            if end < 0:
                self._buffer += memoryview(data)[start:]
                break
            if self._is_skipping():
                return data[end:]
            start = end
        return b""

    def _parse_command(self, buffer: bytes | bytearray, start: int, commands: list[list[bytes]]) -> int:
        """Parse the command at `start`, and return its end offset, or -1 if it is incomplete."""
        if buffer[start] == _ARRAY:
            return self._parse_array(buffer, start, commands)
        end = self._line_end(buffer, start, start, b"\n", "too big inline request")
        if end < 0:
            return -1
        self._searched_offset = 0
        args = split_inline(bytes(buffer[start:end]).removesuffix(b"\r"))
        if len(args) > self.max_arguments:
            raise self._refusal("too big inline request", buffer, start)
        if args:
            first = args[0].lower()
            if first == b"post" or first.startswith(b"host:"):
                # Block cross-protocol attacks: a web page can make a browser POST commands to this port.
                raise _error("the request is HTTP, and this is a Redis port")
            commands.append(args)
        return end + 1

    def _parse_array(self, buffer: bytes | bytearray, start: int, commands: list[list[bytes]]) -> int:
        limit = self.max_request_bytes
        longest_value = self.max_value_bytes or limit
        position = start + self._position
        missing = self._missing_arguments
        command: list[bytes] | None = None
        if position == start:
            command = []
            header = _COUNT(buffer, start)
            if header is None:
                return self._on_unmatched_header(buffer, start, start)
            position = header.end()
            count = int(header[1])
            min_bytes = position - start + count * _MIN_ARGUMENT_BYTES
            if count > self.max_arguments or min_bytes > limit or count < _MIN_COUNT:
                if self.max_value_bytes and 0 < count <= MAX_COUNT:
                    many = count > self.max_arguments
                    error = TOO_MANY_ARGUMENTS % self.max_arguments if many else REQUEST_TOO_LARGE % limit
                    commands.append(self._begin_skipping(count, error))
                    return position
                kind = "unauthenticated" if self.unauthenticated else "invalid"
                raise self._refusal(f"{kind} multibulk length", buffer, start)
            missing = self.declared_arguments = max(count, 0)
        split_at = missing - 1
        while missing:
            if _MANY_ARGUMENTS < missing <= split_at:
                # No argument that ends within this window can exceed a limit.
                room = min(
                    _SPLIT_BYTES, longest_value, limit - position + start - missing * _MIN_ARGUMENT_BYTES
                )
                found, size = _short_arguments(bytes(buffer[position : position + max(room, 0)]), missing - 1)
                position, missing = position + size, missing - len(found)
                if command is not None:
                    command += found
                split_at = _next_split(missing, size)
            header = _LENGTH(buffer, position)
            if header is None:
                self._missing_arguments = missing
                return self._on_unmatched_header(buffer, start, position)
            length = int(header[1])
            begin = header.end()
            after = begin + length + 2
            if length > longest_value or after - start + (missing - 1) * _MIN_ARGUMENT_BYTES > limit:
                if self.max_value_bytes and length <= MAX_BULK_BYTES:
                    long = length > longest_value
                    error = VALUE_TOO_LARGE % (length, longest_value) if long else REQUEST_TOO_LARGE % limit
                    commands.append(self._begin_skipping(missing, error))
                    return position
                if self.unauthenticated:
                    raise self._refusal("unauthenticated bulk length", buffer, start)
                longest = max(limit, MAX_BULK_BYTES)
                raise _error(
                    "invalid bulk length" if length > longest else f"request larger than {limit} bytes"
                )
            if after > len(buffer):
                self._missing_arguments = missing
                self._position = self._searched_offset = position - start
                self._needed_bytes = after - start
                return -1
            if command is not None:
                command.append(bytes(buffer[begin : after - 2]))
            position = after
            missing -= 1
        if command is None:
            command = _arguments(buffer)
        if command:
            commands.append(command)
        self._position = self._searched_offset = self._missing_arguments = 0
        return position

    def _refusal(self, text: str, buffer: bytes | bytearray, start: int) -> ProtocolError:
        """Return the error for the request at `start`, which is over a limit that a login would raise."""
        if self.unauthenticated:
            self.refused_input = bytes(buffer[start:])
        return _error(text)

    def _on_unmatched_header(self, buffer: bytes | bytearray, start: int, position: int) -> int:
        """Handle an array or bulk string header at `position` that did not parse. Return -1 if it is merely
        incomplete, and otherwise raise the protocol error that Redis would.
        """
        first = position == start
        if position - start != self._position:
            self._position = self._searched_offset = position - start
        error_text = "too big mbulk count string" if first else "too big bulk count string"
        end = self._line_end(buffer, start, position, b"\r", error_text)
        if end < 0:
            return -1
        if first:
            raise _error("invalid multibulk length")
        if buffer[position : position + 1] != b"$":
            found = buffer[position : position + 1].decode("utf-8", "surrogateescape")
            raise _error(f"expected '$', got '{found}'")
        raise _error("invalid bulk length")

    def _line_end(
        self, buffer: bytes | bytearray, start: int, line: int, stop: bytes, error_text: str
    ) -> int:
        """Return the offset of the line terminator, or -1 if it has not arrived. Raise if the line is too
        long.
        """
        end = buffer.find(stop, start + self._searched_offset)
        until = len(buffer) if end < 0 else end
        if until - line > MAX_LINE_BYTES:
            raise _error(error_text)
        if end < 0 or (stop == b"\r" and end + 1 == len(buffer)):
            self._searched_offset = until - start
            self._needed_bytes = len(buffer) - start + 1
            return -1
        return end


def _first_command_is_long(data: bytes) -> bool:
    """Return True if the first command is so long that skipping by headers is cheaper than scanning its
    bytes.
    """
    return len(data) > _LONG_BYTES and data.find(b"\r\n*", 0, _LONG_BYTES) < 0


def _short_arguments(data: bytes, max_count: int) -> tuple[list[bytes], int]:
    """Return the leading bulk strings that are complete, short and without CRLF, and their encoded size."""
    lines = data.split(b"\r\n", 2 * max_count)
    strings = lines[1:-1:2]
    differences = map(ne, lines[::2], map(_SHORT_HEADER_OF, map(len, strings)))
    count = next(compress(range(len(strings)), differences), len(strings))
    return strings[:count], len(data) - len(b"\r\n".join(lines[2 * count :]))


def _next_split(missing: int, size: int) -> int:
    """Return with how many missing arguments to split again, after a split has yielded `size` bytes."""
    return missing if 4 * size >= _SPLIT_BYTES else missing - 4 * _MANY_ARGUMENTS


def _error(text: str) -> ProtocolError:
    return ProtocolError(f"Protocol error: {text}")


def _only_bytes(command: list[bytes]) -> None:
    """Raise `TypeError` if hiredis read anything but strings."""
    for argument in command:
        if argument.__class__ is not bytes:
            raise TypeError


def _encoded(commands: list[list[bytes]]) -> bytes:
    """Encode commands as RESP arrays of bulk strings."""
    parts: list[bytes] = []
    for command in commands:
        parts.append(b"*%d\r\n" % len(command))
        parts += [b"$%d\r\n%b\r\n" % (len(argument), argument) for argument in command]
    return b"".join(parts)


def _arguments(buffer: bytes | bytearray) -> list[bytes]:
    """Extract the arguments of the complete, already validated array at the start of `buffer`."""
    header = _COUNT(buffer)
    assert header is not None
    position = header.end()
    command: list[bytes] = []
    split_at = count = int(header[1])
    with memoryview(buffer) as view:
        while (missing := count - len(command)) > 0:
            if _MANY_ARGUMENTS < missing <= split_at:
                found, size = _short_arguments(bytes(view[position : position + _SPLIT_BYTES]), missing - 1)
                command += found
                position, split_at = position + size, _next_split(missing - len(found), size)
            header = _LENGTH(buffer, position)
            assert header is not None
            begin = header.end()
            position = begin + int(header[1]) + 2
            command.append(bytes(view[begin : position - 2]))
    return command
