"""Finds a scalar in a stored document's text, so that a command need not decode the rest.

Each step guesses the position of its child, or of an earlier one, with a plain search. The guess is right if
closing the container just before it gives valid JSON, which msgspec checks without building the values.
"""

import re
from collections.abc import Sequence

import msgspec

SEARCHED_BYTES = 256 << 10
"""Only this much of a text is searched, because a call into C keeps all other threads waiting."""
MIN_BYTES_FOR_ARRAYS, MAX_INDEX = 4 << 10, 4096
"""Counting elements is no faster than decoding in a shorter text, or if they are many and therefore short."""
MAX_LEAPS, LEAP_GROWTH = 16, 32
"""An array is crossed in leaps, whose lengths are estimated from the elements that have been passed."""

_SCALAR = re.compile(rb'(?:"[^"\\]*+(?:\\.[^"\\]*+)*+"|[-+.\w]++)(?=[,\]}])')
_ELEMENT_START = re.compile(rb'\{"[^"]*+"|[\["]|')
"""Matches what the elements of an array usually have in common, such as the name of their first member."""
_skim = msgspec.json.Decoder(msgspec.Raw).decode
_skim_elements = msgspec.json.Decoder(list[msgspec.Raw]).decode


def scalar_span(text: bytes, labels: Sequence[bytes | int]) -> tuple[int, int] | None:
    """Return where a scalar starts and ends in compact text, or None if it takes decoding to find it.

    `labels` lead from the root to the scalar. Each is an index, or a member's name as the text has it, with
    the quotes and the colon.
    """
    start = 0
    try:
        for label in labels:
            child = _element(text, start, label) if isinstance(label, int) else _member(text, start, label)
            if child is None:
                return None
            start = child
    except msgspec.DecodeError:
        return None
    scalar = _SCALAR.match(text, start, SEARCHED_BYTES)
    return scalar.span() if scalar else None


def _member(text: bytes, start: int, label: bytes) -> int | None:
    """Return the position of a member's value in the object at `start`. A wrong guess may raise."""
    found = text.find(label, start, SEARCHED_BYTES)
    if found < 0 or not text.startswith(b"{", start):
        return None
    if found > start + 1:
        if not text.startswith(b",", found - 1):
            return None
        _skim(text[start : found - 1] + b"}")
    return found + len(label)


def _element(text: bytes, start: int, index: int) -> int | None:
    """Return the position of an element in the array at `start`. A wrong guess may raise."""
    if not 0 <= index <= MAX_INDEX or not text.startswith(b"[", start):
        return None
    if index == 0:
        return start + 1
    common = _ELEMENT_START.match(text, start + 1, SEARCHED_BYTES)
    if common is None or len(text) < MIN_BYTES_FOR_ARRAYS:
        return None
    separator, position, passed = b"," + common[0], start + 1, 0
    for _ in range(MAX_LEAPS):
        remaining = index - passed
        # A leap falls a little short, because the text after the array may have the separator too.
        count = min(remaining - 1 - remaining // 8, LEAP_GROWTH * passed)
        aim = position + count * (position - start) // max(1, passed)
        if (comma := text.find(separator, aim, SEARCHED_BYTES)) < 0:
            comma = text.rfind(separator, position, SEARCHED_BYTES)
        if comma <= position:
            return None
        elements = _skim_elements(b"".join((b"[", memoryview(text)[position:comma], b"]")))
        if len(elements) >= remaining:
            return position + sum(map(len, elements[:remaining])) + remaining
        position, passed = comma + 1, passed + len(elements)
    return None
