"""Translates a regular expression into the core of RE2's syntax: ranges, anchors, choices and repetitions.

Paths are evaluated in the log, and the versions of RE2 differ in their syntax, their Unicode tables and the
size of their programs. So this module alone decides what is valid, what a class contains, and what is too
large. It reads the common forms of Rust's `regex`, which RedisJSON uses, and of I-Regexp (RFC 9485).
"""

import re
from bisect import bisect_left
from functools import cache
from typing import NamedTuple

from comity.store.compat.case_folding import case_variants
from comity.store.errors import CommandError, LimitError

MAX_CHARACTERS = 1000
MAX_SIZE = 1000
"""The ranges and operators of an expression whose counted repetitions are written out."""
MAX_NESTING = 32
MAX_FOLDED_LETTERS = 128
"""The letters in one range whose case is ignored."""

Ranges = list[tuple[int, int]]

_LAST_POINT = 0x10FFFF
_SURROGATE = 0xD800
_CLASSES = {
    "d": "09",
    "w": "09AZ__az",
    "s": "\t\r  \x85\x85\xa0\xa0\u1680\u1680\u2000\u200a\u2028\u2029\u202f\u202f\u205f\u205f\u3000\u3000",
}
"""The first and the last character of each range."""
_CONTROLS = dict(zip("afnrtv", "\a\f\n\r\t\v", strict=True))
_ESCAPABLE = " !\"#$%&'()*+,-./:;=?@[\\]^_`{|}~"

_FLAGS = re.compile(r"\(\?([ims]*)(?:-([ims]+))?([:)])")
_GROUP = re.compile(r"\((?:\?P?<[A-Za-z_][0-9A-Za-z_]*>|(?!\?))")
_REPETITION = re.compile(r"(?:([*+?])|\{([0-9]{1,9})(,?)([0-9]{0,9})\})\??")
_ANCHOR = re.compile(r"[$^]|\\[AzbB]")
_CLASS = re.compile(r"\\([dswDSW])")
_CODE_POINT = re.compile(r"\\(?:x([0-9A-Fa-f]{2})|u([0-9A-Fa-f]{4})|[xu]\{([0-9A-Fa-f]{1,6})\})")


class Regex(NamedTuple):
    """A translated expression, or a part of one."""

    text: str
    size: int
    """Matching takes at most about this many steps for each byte."""
    needs_ascii: bool = False
    """Whether it asks what a word is, which is defined here only for ASCII."""


class _MalformedError(Exception):
    """The text is a regular expression in neither dialect."""


def _check(count: int, limit: int, what: bytes) -> int:
    if count > limit:
        raise LimitError(b"ERR a regular expression can have at most %d %b" % (limit, what))
    return count


def _sized(size: int) -> int:
    return _check(size, MAX_SIZE, b"ranges and operators, counting each repetition")


def _complement(ranges: Ranges) -> Ranges:
    found, start = [], 0
    for low, high in [*sorted(ranges), (_LAST_POINT + 1, 0)]:
        if start < low:
            found.append((start, low - 1))
        start = max(start, high + 1)
    return found


@cache
def _cased_points() -> list[int]:
    return sorted(case_variants())


def _other_cases(low: int, high: int) -> Ranges:
    points, variants = _cased_points(), case_variants()
    letters = points[bisect_left(points, low) : bisect_left(points, high + 1)]
    _check(len(letters), MAX_FOLDED_LETTERS, b"letters in a range whose case is ignored")
    return [(each, each) for letter in letters for each in variants[letter] if not low <= each <= high]


def _one_of(ranges: Ranges, is_negated: bool = False) -> Regex:
    merged = _complement(ranges if is_negated else _complement(ranges))
    size = max(1, len(merged))
    if len(merged) != 1:
        # No string has a surrogate. Without it, RE2 would rewrite `[Kk]` and apply its own table of cases.
        merged.append((_SURROGATE, _SURROGATE))
    return Regex("[" + "".join(rf"\x{{{low:x}}}-\x{{{high:x}}}" for low, high in merged) + "]", size)


class _Parser:
    """A recursive descent parser. Each method reads one rule of the grammar."""

    def __init__(self, text: str, line_ends: str) -> None:
        self.text, self.line_ends = text, line_ends
        self.position = 0
        self.flags: frozenset[str] = frozenset()
        self.needs_ascii = False

    def unsupported(self) -> CommandError:
        start = ascii(self.text[self.position : self.position + 4])[1:-1].replace("\\\\", "\\")
        return CommandError(
            b"ERR the syntax at `%b` is not supported in a regular expression" % start.encode()
        )

    def is_at(self, *tokens: str) -> bool:
        return self.text.startswith(tokens, self.position)

    def accept(self, token: str) -> bool:
        if is_found := self.is_at(token):
            self.position += len(token)
        return is_found

    def take(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        if found := pattern.match(self.text, self.position):
            self.position = found.end()
        return found

    def choice(self, nesting: int) -> Regex:
        """Read up to the end of the text, or of the present group."""
        _check(nesting, MAX_NESTING, b"levels of groups")
        text, size = "", 0
        while not (self.accept(")") if nesting else self.position == len(self.text)):
            if part := Regex("|", 1) if self.accept("|") else self.repetition(nesting):
                text, size = text + part.text, _sized(size + part.size)
        return Regex(f"(?:{text})", max(1, size), self.needs_ascii)

    def repetition(self, nesting: int) -> Regex | None:
        if (atom := self.atom(nesting)) is None or not (found := self.take(_REPETITION)):
            return atom
        if self.is_at("*", "+", "?"):
            raise self.unsupported()
        operator, least, comma, most = found.groups()
        if operator:
            return Regex(atom.text + operator, atom.size + 1)
        if most and (not comma or int(most) < int(least)):
            raise _MalformedError
        size = max(1, int(most or least)) * (atom.size + len(comma))
        return Regex(f"{atom.text}{{{int(least)}{comma}{most and int(most)}}}", size)

    def atom(self, nesting: int) -> Regex | None:
        if self.is_at("("):
            return self.group(nesting)
        if anchor := self.take(_ANCHOR):
            self.needs_ascii |= anchor[0][-1] in "bB"
            multiline = "m" if "m" in self.flags else ""
            return Regex(f"(?{multiline}:{anchor[0]})", 1)
        if self.accept("."):
            return _one_of([(ord(end), ord(end)) for end in self.line_ends if "s" not in self.flags], True)
        if self.accept("["):
            return self.brackets()
        if self.is_at("{"):
            raise self.unsupported()
        if self.is_at("*", "+", "?", ")"):
            raise _MalformedError
        return _one_of(self.ranges(is_in_brackets=False))

    def group(self, nesting: int) -> Regex | None:
        """Return None for `(?flags)`, which applies to the rest of the group around it."""
        outer_flags = self.flags
        if found := self.take(_FLAGS):
            self.flags = outer_flags.union(found[1]).difference(found[2] or "")
            if found[3] == ")":
                return None
        elif not self.take(_GROUP):
            raise self.unsupported()
        inner, self.flags = self.choice(nesting + 1), outer_flags
        return inner

    def brackets(self) -> Regex:
        is_negated = self.accept("^")
        ranges: Ranges = []
        while not ranges or not self.accept("]"):
            if self.is_at("[", "&&", "--", "~~"):  # Rust's operations on sets.
                raise self.unsupported()
            ranges += self.ranges(is_in_brackets=True)
        return _one_of(ranges, is_negated)

    def ranges(self, is_in_brackets: bool) -> Ranges:
        if found := self.take(_CLASS):
            self.needs_ascii |= found[1] in "wW"
            ends = list(map(ord, _CLASSES[found[1].lower()]))
            ranges = list(zip(ends[::2], ends[1::2], strict=True))
            return ranges if found[1].islower() else _complement(ranges)
        low = high = self.character()
        if is_in_brackets and not self.is_at("-]", "--") and self.accept("-"):
            high = self.character()
        if not low <= high <= _LAST_POINT:
            raise _MalformedError
        return [(low, high), *(_other_cases(low, high) if "i" in self.flags else ())]

    def character(self) -> int:
        if found := self.take(_CODE_POINT):
            return int("".join(found.groups("")), 16)
        is_escaped = self.is_at("\\")
        if (at := self.position + is_escaped) == len(self.text):
            raise _MalformedError
        character = self.text[at]
        if is_escaped and character not in _ESCAPABLE:
            if character not in _CONTROLS:
                raise self.unsupported()
            character = _CONTROLS[character]
        self.position = at + 1
        return ord(character)


def translate(text: str, line_ends: str) -> Regex:
    """Translate an expression in which `.` excludes `line_ends`, or raise `CommandError`.

    A malformed expression matches nothing, in RedisJSON as in RFC 9535.
    """
    _check(len(text), MAX_CHARACTERS, b"characters")
    try:
        return _Parser(text, line_ends).choice(0)
    except _MalformedError:
        return _one_of([])
