"""Inline commands: one line of space-separated arguments, as typed in telnet, with Redis's quoting."""

import re

from comity.formats.errors import ProtocolError

_BLANK = b" \t\n\v\f\r"
_WORD_ENDS = b" \t\n\r"
_ESCAPES = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}
_QUOTE_OR_RARE_BLANK = re.compile(rb"[\"'\v\f]")
_HEXADECIMAL = re.compile(rb"\\x([0-9a-fA-F]{2})")
_UNBALANCED_QUOTES_ERROR = "Protocol error: unbalanced quotes in request"
_ESCAPE_BY_BYTE = {byte[0]: b"\\" + name for name, byte in (_ESCAPES | {b'"': b'"', b"\\": b"\\"}).items()}
_PRINTABLE_FORM_BY_BYTE = [
    _ESCAPE_BY_BYTE.get(byte) or (bytes((byte,)) if 32 <= byte < 127 else b"\\x%02x" % byte)
    for byte in range(256)
]


def quoted(word: bytes) -> bytes:
    """Return an argument in double quotes and printable ASCII, as `split_inline` reads it."""
    return b'"%b"' % b"".join([_PRINTABLE_FORM_BY_BYTE[byte] for byte in word])


def split_inline(line: bytes) -> list[bytes]:
    r"""Split a line, given without its line ending, into arguments. Text after a NUL is ignored.

    Double quotes support \n \r \t \b \a \xhh and \ before any other byte; single quotes only \'.
    Raises `ProtocolError` for unbalanced quotes.
    """
    line = line.partition(b"\0")[0]
    if _QUOTE_OR_RARE_BLANK.search(line) is None:
        return line.split()
    args: list[bytes] = []
    position = 0
    while True:
        while position < len(line) and line[position] in _BLANK:
            position += 1
        if position == len(line):
            return args
        word, position = _parse_argument(line, position)
        args.append(word)


def _parse_argument(line: bytes, position: int) -> tuple[bytes, int]:
    """Return the argument at `position`, and the position after it.

    A quote may open in the middle of an argument, but the closing quote must end the argument.
    """
    word = bytearray()
    while position < len(line):
        byte = line[position]
        if byte in _WORD_ENDS:
            break
        position += 1
        if byte in b"\"'":
            position = _parse_quoted(line, position, byte, word)
            if position < len(line) and line[position] not in _BLANK:
                raise ProtocolError(_UNBALANCED_QUOTES_ERROR)
            break
        word.append(byte)
    return bytes(word), position


def _parse_quoted(line: bytes, position: int, quote: int, word: bytearray) -> int:
    """Append the unescaped content of a quoted string to `word`, and return the position after its closing
    quote.
    """
    while position < len(line):
        byte = line[position]
        if byte == quote:
            return position + 1
        following = line[position + 1 : position + 2]
        if byte == ord("\\") and quote == ord('"') and following:
            hexadecimal = _HEXADECIMAL.match(line, position)
            if hexadecimal is not None:
                word.append(int(hexadecimal[1], 16))
                position += 4
                continue
            word += _ESCAPES.get(following, following)
            position += 2
            continue
        if byte == ord("\\") and quote == ord("'") and following == b"'":
            position += 1
            byte = quote
        word.append(byte)
        position += 1
    raise ProtocolError(_UNBALANCED_QUOTES_ERROR)
