"""Short labels for operations and values, and estimates of their rendered width."""

import json
import unicodedata
from typing import Any

from comity.checkers.history import Operation, Outcome, Process, Table, thaw

CHARACTER_WIDTH = 7.85
"""Width of a label character in pixels: common monospaced fonts are about 0.6 of the font size, here 13."""
PADDING = 12.0
LINE_CHARACTERS = 26
"""The length at which a transaction's label wraps."""
NARROW_LINE_CHARACTERS = 16
"""Replaces `LINE_CHARACTERS` as the line length of a transaction's label in a picture that is too wide."""
MAX_LINES = 3
VALUE_CHARACTERS = 20
NAME_CHARACTERS = 16
READS = frozenset({"read", "get", "r", "GET"})

_OPERATIONS_SHOWING_NIL = READS | {"dequeue", "pop", "poll"}
"""Operations for which a nil result is meaningful and so is shown."""
_NARROW_GLYPHS = frozenset("ijl.,:;'|!()[]- ftr")
_WIDE_GLYPHS = frozenset("mwMW@→")


def label_of(o: Operation, narrow: bool) -> list[str]:
    """Return the lines of an operation's label: `write x 1`, `read x → 1`, `r x [1]  append y 2`."""
    ok = o.outcome is Outcome.OK
    steps = o.result if ok and isinstance(o.result, tuple) else o.value
    if o.f in {"txn", "transaction"} and isinstance(steps, tuple) and all(map(_is_micro_operation, steps)):
        return _lines([_step(step, ok) for step in steps] or ["txn"], narrow)
    first = shortened(o.f, NAME_CHARACTERS) + ("" if o.key is None else f" {_value(o.key)}")
    parts = [] if o.value is None else [_value(o.value)]
    shows_result = o.f in _OPERATIONS_SHOWING_NIL if o.result is None else o.result != o.value
    if ok and shows_result:
        parts.append(f"→ {_value(o.result)}")
    joined = " ".join(parts)
    if narrow and joined:
        return [first, joined]
    return [f"{first} {joined}".rstrip()]


def bar_width(o: Operation, narrow: bool) -> float:
    """Return the minimum width of a bar that fits the operation's label."""
    return CHARACTER_WIDTH * max(map(_columns_of, label_of(o, narrow))) + 2 * PADDING


def name_of(process: Process) -> str:
    """Return the label of a process's lane."""
    return f"process {process}" if isinstance(process, int) else shortened(process, NAME_CHARACTERS)


def width_of(text: str, *, bold: bool = False) -> float:
    """Estimate the width of `text` in a 12 or 13 px sans-serif font, erring on the wide side."""
    width = 0.0
    for character in text:
        if character in _NARROW_GLYPHS:
            width += 4.4
        elif character in _WIDE_GLYPHS or unicodedata.east_asian_width(character) in "WF":
            width += 12.5
        else:
            width += 9.2 if character.isupper() else 7.3
    return width * (1.06 if bold else 1.0)


def _columns_of(text: str) -> int:
    """Return the display width of `text` in columns; East Asian wide characters count as two."""
    return sum(2 if unicodedata.east_asian_width(character) in "WF" else 1 for character in text)


def _is_micro_operation(step: Any) -> bool:
    return isinstance(step, tuple) and len(step) == 3


def _step(step: Any, ok: bool) -> str:
    """Format one micro-operation; unless the transaction is `ok`, a nil value is left out."""
    f, key, value = step
    unknown = value is None and not ok
    return f"{shortened(str(f), NAME_CHARACTERS)} {_value(key)}" + ("" if unknown else f" {_value(value)}")


def _lines(pieces: list[str], narrow: bool) -> list[str]:
    """Wrap `pieces` into at most `MAX_LINES` lines, ending with an ellipsis if some do not fit."""
    max_characters = NARROW_LINE_CHARACTERS if narrow else LINE_CHARACTERS
    lines: list[str] = []
    for piece in pieces:
        if lines and _columns_of(lines[-1]) + 2 + _columns_of(piece) <= max_characters:
            lines[-1] += "  " + piece
        else:
            lines.append(piece)
    if len(lines) > MAX_LINES:
        lines = [*lines[: MAX_LINES - 1], "…"]
    return lines


def _value(value: Any) -> str:
    """Format a value compactly: simple strings without quotes, lists as `[1 2]`."""
    if value is None:
        return "nil"
    if isinstance(value, str):
        plain = value.isprintable() and value and " " not in value
        return shortened(value if plain else json.dumps(value, ensure_ascii=False), VALUE_CHARACTERS)
    if isinstance(value, Table):
        inside = "{" + " ".join(f"{_value(key)} {_value(item)}" for key, item in value[:6]) + "}"
        return shortened(inside, VALUE_CHARACTERS)
    if isinstance(value, tuple | frozenset):
        items = list(map(_value, (value if isinstance(value, tuple) else thaw(value))[-VALUE_CHARACTERS:]))
        left = len(value)
        while len(items) > 1 and len(" ".join(items)) > VALUE_CHARACTERS - 4:
            # Keep the end of the list, which has the newest elements.
            items = items[1:]
        return ("[" if len(items) == left else "[… ") + " ".join(items) + "]"
    return shortened(json.dumps(value, default=str), VALUE_CHARACTERS)


def shortened(text: str, max_characters: int) -> str:
    """Truncate `text` to `max_characters` characters, including an ellipsis."""
    return text if len(text) <= max_characters else text[: max_characters - 1] + "…"
