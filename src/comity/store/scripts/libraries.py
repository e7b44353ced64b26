"""Redis function libraries: their shebang line, and the FUNCTION DUMP format."""

import re
from collections.abc import Mapping
from typing import NamedTuple

from comity.formats.errors import FormatError
from comity.store.rdb.crc64 import crc64
from comity.store.rdb.payloads import FOOTER_BYTES, MAX_VERSION, version_of_payload, with_footer
from comity.store.rdb.reading import Reader
from comity.store.rdb.writing import string

ENGINE = "LUA"
VERSION = 10
"""The RDB version that FUNCTION DUMP writes, which Redis 7 and later can read."""
FUNCTION_OPCODE = 0xF5
"""The RDB opcode that precedes each library."""
BAD_NAME = (
    "Library names can only contain letters, numbers, or underscores(_) and must be at least one character "
    "long"
)

_NAME = re.compile(r"\w+", re.ASCII)
_COMMENT_OR_STRING = re.compile(
    rb"""(?:--)?\[(=*)\[.*?(?:\]\1\]|\Z)|--[^\n]*|"(?:\\.|[^"\\\n])*"?|'(?:\\.|[^'\\\n])*'?""", re.DOTALL
)
_SERVER_VARIABLE = re.compile(rb"(?<![\w:])(?<!(?<!\.)\.)server\b(?!\s*=[^=])")
_SERVER_DECLARATION = re.compile(
    rb"\b(?:(?:local|for)\s+(?:function\s+)?|function\b[\w\s.:]{0,200}\(\s*)(?:\w+\s*,\s*){0,20}server\b"
    rb"(?!\s*=\s*server\b)"
)


class LibraryError(ValueError):
    """Invalid source code for a function library."""


class Function(NamedTuple):
    """The metadata of a registered function."""

    description: bytes | None = None
    flags: tuple[str, ...] = ()


class Library(NamedTuple):
    """A library that has been loaded."""

    name: str
    code: bytes
    functions: Mapping[str, Function]


def name_of(code: bytes) -> str:
    """Return a library's name from its first line, such as `#!lua name=orders`, or raise `LibraryError`."""
    first = code.partition(b"\n")[0].decode("utf-8", "replace")
    if not first.startswith("#!"):
        raise LibraryError("Missing library metadata")
    engine, *options = re.split(r"\s+", first[2:].rstrip())
    if engine.upper() != ENGINE:
        raise LibraryError(f"Engine '{engine}' not found")
    names = []
    for word in options:
        what, _, value = word.partition("=")
        if what.lower() != "name":
            raise LibraryError(f"Invalid metadata value given: {word}")
        names.append(value.strip("\"'"))
    if len(names) > 1:
        raise LibraryError("Invalid metadata value, name argument was given multiple times")
    if not names:
        raise LibraryError("Library name was not given")
    if not _NAME.fullmatch(names[0]):
        raise LibraryError(BAD_NAME)
    return names[0]


def uses_server_global(code: bytes) -> bool:
    """Return whether a library reads Valkey's Lua variable `server`, which Redis lacks.

    Scopes are not followed: a use counts unless a variable of that name has been declared before it.
    """
    code = _COMMENT_OR_STRING.sub(b" ", code.partition(b"\n")[2])
    use, declaration = _SERVER_VARIABLE.search(code), _SERVER_DECLARATION.search(code)
    if use is None:
        return False
    if declaration is None or use.start() < declaration.start():
        return True
    return b"server.register_function" in code and not re.search(rb"\bserver\s*=\s*redis\b", code)


def encode_dump(codes: Mapping[str, bytes]) -> bytes:
    """Serialize libraries as FUNCTION DUMP does."""
    data = b"".join([bytes((FUNCTION_OPCODE,)) + string(code) for code in codes.values()])
    return with_footer(data, VERSION)


def decode_dump(data: bytes) -> list[bytes]:
    """Return the source of each library in a FUNCTION DUMP payload, or raise `FormatError`."""
    if (
        len(data) < FOOTER_BYTES
        or version_of_payload(data) > MAX_VERSION
        or crc64(data[:-8]) != int.from_bytes(data[-8:], "little")
    ):
        raise FormatError("DUMP payload version or checksum are wrong")
    reader, found = Reader(data[:-FOOTER_BYTES]), []
    while reader.offset < len(reader.data):
        if reader.take(1)[0] != FUNCTION_OPCODE:
            raise FormatError("given type is not a function")
        found.append(reader.string())
    return found
