"""A slow reference parser for RESP requests that follows Redis's rules. It is not incremental."""

import re

LINE_BYTES = 65536
NUMBER = re.compile(rb"0|-?[1-9][0-9]{0,18}")
MIN_ARGUMENT_BYTES = len(b"$0\r\n\r\n")


class _ProtocolError(Exception):
    pass


class _Incomplete(Exception):
    pass


def read_requests(data: bytes, max_request: int, max_arguments: int) -> tuple[list[list[bytes]], str | None]:
    """Return the complete commands in `data`, and the protocol error that stopped parsing, if any."""
    commands: list[list[bytes]] = []
    try:
        while data:
            if data[:1] == b"*":
                command, consumed = _array(data, max_request, max_arguments)
            else:
                command, consumed = _inline(data, max_request, max_arguments)
            if command:
                commands.append(command)
            data = data[consumed:]
    except _Incomplete:
        return commands, None
    except _ProtocolError as error:
        return commands, f"Protocol error: {error}"
    return commands, None


def _line(data: bytes, start: int, stop: bytes, max_bytes: int, message: str) -> bytes:
    end = data.find(stop, start)
    if (len(data) if end < 0 else end) - start > max_bytes:
        raise _ProtocolError(message)
    if end < 0 or (stop == b"\r" and end + 1 == len(data)):
        raise _Incomplete
    return data[start:end]


def _number(digits: bytes, message: str) -> int:
    if NUMBER.fullmatch(digits) is None or not -(2**63) <= int(digits) < 2**63:
        raise _ProtocolError(message)
    return int(digits)


def _array(data: bytes, max_request: int, max_arguments: int) -> tuple[list[bytes], int]:
    line = _line(data, 0, b"\r", LINE_BYTES, "too big mbulk count string")
    count = _number(line[1:], "invalid multibulk length")
    position = len(line) + 2
    if count > max_arguments or (count > 0 and position + count * MIN_ARGUMENT_BYTES > max_request):
        raise _ProtocolError("invalid multibulk length")
    command = []
    for left in range(count - 1, -1, -1):
        line = _line(data, position, b"\r", LINE_BYTES, "too big bulk count string")
        if line[:1] != b"$":
            # If the line is empty, Redis reports the carriage return itself.
            found = data[position : position + 1].decode("utf-8", "surrogateescape")
            raise _ProtocolError(f"expected '$', got '{found}'")
        length = _number(line[1:], "invalid bulk length")
        if not 0 <= length <= max(max_request, 512 << 20):
            raise _ProtocolError("invalid bulk length")
        position += len(line) + 2
        if position + length + 2 + left * MIN_ARGUMENT_BYTES > max_request:
            raise _ProtocolError(f"request larger than {max_request} bytes")
        if position + length + 2 > len(data):
            raise _Incomplete
        command.append(data[position : position + length])
        position += length + 2
    return command, position


def _inline(data: bytes, max_request: int, max_arguments: int) -> tuple[list[bytes], int]:
    line = _line(data, 0, b"\n", LINE_BYTES, "too big inline request")
    text = line[:-1] if line.endswith(b"\r") else line
    words = split_words(text)
    if words is None:
        raise _ProtocolError("unbalanced quotes in request")
    if len(words) > max_arguments:
        raise _ProtocolError("too big inline request")
    if words and (words[0].upper() == b"POST" or words[0].upper()[:5] == b"HOST:"):
        raise _ProtocolError("the request is HTTP, and this is a Redis port")
    return words, len(line) + 1


BLANK = b" \t\n\v\f\r"
PLAIN_WORD_ENDS = b" \t\n\r"
ESCAPED = {"n": "\n", "r": "\r", "t": "\t", "b": "\b", "a": "\a"}


def split_words(line: bytes) -> list[bytes] | None:
    """Split an inline command into arguments, or return None for unbalanced quotes. A NUL ends the line."""
    text = line.split(b"\0")[0].decode("latin-1")
    blank, ends = BLANK.decode(), PLAIN_WORD_ENDS.decode()
    words: list[bytes] = []
    at = 0
    while True:
        while at < len(text) and text[at] in blank:
            at += 1
        if at == len(text):
            return words
        word = ""
        mode = "plain"
        while True:
            if at == len(text):
                if mode != "plain":
                    return None
                break
            character = text[at]
            if mode == "plain":
                if character in ends:
                    break
                if character in "\"'":
                    mode = character
                else:
                    word += character
                at += 1
            elif character == mode:
                if at + 1 < len(text) and text[at + 1] not in blank:
                    return None
                at += 1
                break
            elif mode == '"' and re.match(r"\\x[0-9a-fA-F]{2}", text[at:]):
                word += chr(int(text[at + 2 : at + 4], 16))
                at += 4
            elif mode == '"' and character == "\\" and at + 1 < len(text):
                word += ESCAPED.get(text[at + 1], text[at + 1])
                at += 2
            elif mode == "'" and text.startswith("\\'", at):
                word += "'"
                at += 2
            else:
                word += character
                at += 1
        words.append(word.encode("latin-1"))
