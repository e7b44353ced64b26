"""The text of a JSON value, with numbers and escapes as RedisJSON writes them.

`formatted` defines the text. `compact` is msgspec's encoder, which is far faster, provided that the installed
version writes a set of samples in the same way.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from comity.store.errors import LimitError
from comity.units import MIB

MAX_RESULT_BYTES = 64 * MIB
"""The text that a read may make of one document, through indentation or by selecting values repeatedly."""
RESULT_TOO_LARGE = b"ERR the JSON result would have more than %d bytes; select less" % MAX_RESULT_BYTES

_ESCAPES = {code: f"\\u{code:04x}" for code in range(32)} | {
    ord(character): "\\" + letter for character, letter in zip('"\\\b\f\n\r\t', '"\\bfnrt', strict=True)
}
_SAMPLES = {
    "".join(map(chr, range(128))) + "\x80\xe9\u2028\uffff\U0001f600": [None, True, False, {}, [], ""],
    "integers": [0, -1, -(1 << 63), (1 << 64) - 1],
    "doubles": [0.0, -0.0, 1.0, 0.1, -1 / 3, 5e-324, 1.7976931348623157e308, 9007199254740992.0, 1e23],
    "notations": [float(f"{digits}e{power}") for digits in (1, -1.25) for power in range(-10, 24)],
}


def _double(number: float) -> str:
    """Return the shortest digits that identify a double, with an exponent outside 1e-5 to 1e16."""
    digits, _, exponent = repr(number).partition("e")
    if exponent == "-05":
        return ("-" if number < 0 else "") + "0.0000" + digits.lstrip("-").replace(".", "")
    return f"{digits}e{int(exponent)}" if exponent else digits


def _scalar(value: Any) -> bytes:
    """Return the text of a scalar, or of an empty array or object."""
    if isinstance(value, str):
        return b'"%b"' % value.translate(_ESCAPES).encode()
    if isinstance(value, float):
        return _double(value).encode()
    return b"null" if value is None else repr(value).encode().lower()


def formatted(
    document: Any,
    indent: bytes = b"",
    newline: bytes = b"",
    space: bytes = b"",
    scalar: Callable[[Any], bytes] = _scalar,
) -> bytes:
    """Return a value's text with each element on a line of its own, and `space` after each colon."""
    text = bytearray()
    limit = MAX_RESULT_BYTES if indent or newline or space else float("inf")

    def write(value: Any, line_start: bytes) -> None:
        is_object = isinstance(value, dict)
        if not value or not (is_object or isinstance(value, list)):
            text.extend(scalar(value))
            return
        inner_start = line_start + indent
        separator = b"{" if is_object else b"["
        for element in value:
            text.extend(separator + inner_start)
            if len(text) > limit:
                raise LimitError(RESULT_TOO_LARGE)
            if is_object:
                text.extend(b"%b:%b" % (scalar(element), space))
            write(value[element] if is_object else element, inner_start)
            separator = b","
        text.extend(line_start + (b"}" if is_object else b"]"))

    write(document, newline)
    if len(text) > limit:
        raise LimitError(RESULT_TOO_LARGE)
    return bytes(text)


def choose_encoder(fast: Callable[[Any], bytes]) -> Callable[[Any], bytes]:
    """Return `fast` if it writes the samples as `formatted` does, and otherwise `formatted`."""
    return fast if fast(_SAMPLES) == formatted(_SAMPLES) else formatted


compact = choose_encoder(msgspec.json.encode)
