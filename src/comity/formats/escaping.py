r"""A reversible text form of keys and values.

Printable UTF-8 stays as it is. A backslash becomes `\\`, and every other byte `\n`, `\r`, `\t` or `\xNN`.
That includes invisible characters and those that reorder text, with which one key could pose as another.
"""

import re

TRUNCATION_MARK = "…"
_SHORT_ESCAPES = {"\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t"}
_BYTE_BY_ESCAPE = {escape.encode(): character.encode() for character, escape in _SHORT_ESCAPES.items()}
_ESCAPE = re.compile(rb"\\(?:x[0-9a-fA-F]{2}|.|\Z)", re.DOTALL)
_GLOB_CHARACTERS = b"*?[]\\"


def escape(data: bytes) -> str:
    """Return the text form of `data`."""
    text = data.decode("utf-8", "surrogateescape")
    return text.translate({ord(character): _escape_character(character) for character in set(text)})


def escape_truncated(data: bytes, max_characters: int) -> str:
    """Return the text form of `data`. If it is too long, cut it between escapes and add `TRUNCATION_MARK`."""
    text = ""
    # A character has at most four bytes.
    for character in data[: 4 * (max_characters + 1)].decode("utf-8", "surrogateescape"):
        escaped = _escape_character(character)
        if len(text) + len(escaped) > max_characters:
            return text + TRUNCATION_MARK
        text += escaped
    return text


def one_line(text: str) -> str:
    """Return text with its line breaks and other unprintable characters escaped. Backslashes stay, so text
    that has been escaped before does not change.
    """
    if text.isprintable():
        return text
    return "".join([each if each.isprintable() else repr(each)[1:-1] for each in text])


def _escape_character(character: str) -> str:
    if character in _SHORT_ESCAPES:
        return _SHORT_ESCAPES[character]
    if character.isprintable():
        return character
    return "".join([f"\\x{byte:02x}" for byte in character.encode("utf-8", "surrogateescape")])


def unescape(text: bytes) -> bytes:
    """Return the bytes that a text form stands for. Raises `ValueError` for an unknown escape."""

    def replace(found: re.Match[bytes]) -> bytes:
        byte = _byte_of(found[0])
        if byte is None:
            raise ValueError(r"a backslash must begin one of \\, \n, \r, \t and \xNN")
        return byte

    return _ESCAPE.sub(replace, text)


def unescape_pattern(text: bytes) -> bytes:
    r"""Return a glob pattern in which each escape matches its byte. Glob escapes such as `\*` are kept."""

    def replace(found: re.Match[bytes]) -> bytes:
        byte = _byte_of(found[0])
        if byte is None:
            return found[0]
        return b"\\" + byte if byte in _GLOB_CHARACTERS else byte

    return _ESCAPE.sub(replace, text)


def escape_pattern(data: bytes) -> str:
    """Return the text form of a glob pattern that matches only `data`."""
    return re.sub(r"[*?[\]]", r"\\\g<0>", escape(data))


def _byte_of(sequence: bytes) -> bytes | None:
    return bytes.fromhex(sequence[2:].decode()) if len(sequence) == 4 else _BYTE_BY_ESCAPE.get(sequence)
