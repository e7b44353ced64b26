"""A streaming reader of EDN, Clojure's data notation, as far as histories use it.

https://github.com/edn-format/edn. Keywords and symbols become their names as text (without the colon),
characters become one-letter strings, sets frozensets, and vectors and lists tuples. A map becomes a dict if
it is at the top level or directly inside a top-level vector or list, and a `Table` otherwise. A tagged
literal is the value behind its tag. Ratios stay strings, because JSON cannot represent them.
"""

import math
import re
from collections.abc import Generator, Iterable, Iterator
from typing import Any, NamedTuple

from comity.checkers.errors import HistoryError
from comity.checkers.history import Table, canonical

DEPTH_LIMIT = 200
FORM_LIMIT_BYTES = 64 << 20
"""Maximum size of one form, so that an unterminated string or map cannot exhaust memory."""

_TOKEN = re.compile(
    r"""[\s,]+                            # white space
    |;[^\n]*                              # comment
    |(?P<text>"(?:[^"\\]|\\.)*")
    |(?P<open>\#\{|[\[({])
    |(?P<close>[\])}])
    |(?P<discard>\#_)
    |(?P<special>\#\#(?:Inf|-Inf|NaN))
    |(?P<character>\\(?:newline|return|space|tab|formfeed|backspace|u[0-9a-fA-F]{4}|.))
    |(?P<atom>[^\s,;"\[\](){}\\]+)
    """,
    re.VERBOSE | re.DOTALL,
)
_INTEGER = re.compile(r"[+-]?\d+N?\Z")
_FLOAT = re.compile(r"[+-]?\d+(?:\.\d*)?(?:[eE][+-]?\d+)?M?\Z")
_ESCAPE = re.compile(r"\\(u[0-9a-fA-F]{4}|.)", re.DOTALL)
_ESCAPES = {"n": "\n", "t": "\t", "r": "\r", "b": "\b", "f": "\f", '"': '"', "\\": "\\"}
_CHARACTERS = {
    "newline": "\n",
    "return": "\r",
    "space": " ",
    "tab": "\t",
    "formfeed": "\f",
    "backspace": "\b",
}
_CONSTANTS: dict[str, Any] = {"nil": None, "true": True, "false": False}
_SPECIAL_FLOATS = {"##Inf": math.inf, "##-Inf": -math.inf, "##NaN": math.nan}
_CLOSING_BRACKETS = {"[": "]", "(": ")", "{": "}", "#{": "}"}


class Form(NamedTuple):
    """A parsed EDN value and the 1-based line on which it starts."""

    line: int
    value: Any


class _OpenCollection:
    """A collection that is not closed yet."""

    __slots__ = ("items", "kind", "line", "pending_prefixes")

    def __init__(self, kind: str, line: int) -> None:
        self.kind = kind
        """The opening bracket; empty for the top level of the file."""
        self.line = line
        self.items: list[Any] = []
        self.pending_prefixes: list[str] = []
        """Tags and discard markers (`#_`) that apply to the next value."""


class EdnReader:
    """A non-recursive EDN parser that runs in bounded memory.

    Maps directly inside a top-level vector or list are yielded one by one, because long histories are written
    as one such collection.
    """

    def __init__(self) -> None:
        self._stack: list[_OpenCollection] = [_OpenCollection("", 1)]
        self._atoms: dict[str, Any] = dict(_CONSTANTS)
        """A cache of parsed keywords, symbols and numbers, by token."""
        self._form_size = 0

    def forms(self, lines: Iterable[tuple[int, str]]) -> Iterator[Form]:
        """Yield the forms in the numbered lines. Raises `HistoryError` with a line number for invalid EDN."""
        held, held_line = "", 0
        number = 0
        for number, line in lines:
            text = held + line
            if held and len(text) > FORM_LIMIT_BYTES:
                raise HistoryError("unterminated string", "", held_line)
            rest = yield from self._parse_line(text, number)
            if rest and not held:
                held_line = number
            held = rest
        if held:
            raise HistoryError("unterminated string", "", held_line)
        open_one = self._stack[-1]
        if len(self._stack) > 1:
            raise HistoryError(f"unterminated {open_one.kind}: the file may be truncated", "", open_one.line)
        if open_one.pending_prefixes:
            raise HistoryError(f"{open_one.pending_prefixes[-1]} is not followed by a value", "", number)

    def _parse_line(self, text: str, number: int) -> Generator[Form, None, str]:
        """Yield the forms that one line completes, and return any unterminated string at its end."""
        match = _TOKEN.match
        position, end = 0, len(text)
        atoms = self._atoms
        self._form_size += end
        while position < end:
            found = match(text, position)
            if found is None:
                if text[position] == '"':
                    return text[position:]
                raise HistoryError(f"invalid EDN at {text[position : position + 20]!r}", "", number)
            position = found.end()
            kind = found.lastgroup
            if kind is None:
                continue
            token = found.group(kind)
            if kind == "atom":
                try:
                    value = atoms[token]
                except KeyError:
                    if token[0] == "#":
                        self._stack[-1].pending_prefixes.append(token)
                        continue
                    value = self._atom(token, number)
            elif kind == "open":
                if len(self._stack) > DEPTH_LIMIT:
                    raise HistoryError(
                        f"collections are nested more than {DEPTH_LIMIT} levels deep", "", number
                    )
                self._stack.append(_OpenCollection(token, number))
                continue
            elif kind == "close":
                begun = self._close(token, number)
                value = self._collection(begun, number)
                if self._is_event(begun):
                    if not self._drop_pending():
                        yield Form(begun.line, value)
                    self._form_size = 0
                    continue
                number_of_form = begun.line
                if len(self._stack) == 1:
                    self._form_size = 0
                    wrapper = begun.kind in "[(" and not begun.items
                    if not wrapper and not self._drop_pending():
                        yield Form(number_of_form, value)
                    continue
            elif kind == "text":
                value = _unescape(token[1:-1], number) if "\\" in token else token[1:-1]
            elif kind == "discard":
                self._stack[-1].pending_prefixes.append(token)
                continue
            elif kind == "character":
                name = token[1:]
                value = (
                    chr(int(name[1:], 16))
                    if len(name) == 5 and name[0] == "u"
                    else _CHARACTERS.get(name, name)
                )
            else:
                value = _SPECIAL_FLOATS[token]
            top = self._stack[-1]
            if top.pending_prefixes and self._drop_pending():
                continue
            if len(self._stack) == 1:
                yield Form(number, value)
                self._form_size = 0
            else:
                top.items.append(value)
        if self._form_size > FORM_LIMIT_BYTES:
            raise HistoryError(
                f"an EDN form is larger than {FORM_LIMIT_BYTES} bytes", "", self._stack[-1].line
            )
        return ""

    def _is_event(self, begun: _OpenCollection) -> bool:
        """Return True if the collection just closed is a map directly inside a top-level vector or list."""
        return begun.kind == "{" and len(self._stack) == 2 and self._stack[1].kind in "[("

    def _drop_pending(self) -> bool:
        """Consume the pending tags, which are ignored, and return True if the current value is discarded by
        `#_`.
        """
        pending = self._stack[-1].pending_prefixes
        while pending and pending[-1] != "#_":
            pending.pop()
        if pending:
            pending.pop()
            return True
        return False

    def _close(self, token: str, number: int) -> _OpenCollection:
        """Pop and return the collection that the bracket `token` on line `number` closes."""
        if len(self._stack) == 1:
            raise HistoryError(f"unmatched {token}", "", number)
        begun = self._stack.pop()
        if _CLOSING_BRACKETS[begun.kind] != token:
            raise HistoryError(
                f"{token} does not match the {begun.kind} opened on line {begun.line}", "", number
            )
        if begun.pending_prefixes:
            raise HistoryError(f"{begun.pending_prefixes[-1]} is not followed by a value", "", number)
        return begun

    def _collection(self, begun: _OpenCollection, number: int) -> Any:
        """Convert a closed collection to a tuple, frozenset, dict or `Table`."""
        items = begun.items
        if begun.kind in "[(":
            return tuple(items)
        try:
            if begun.kind == "#{":
                return frozenset(items)
            if len(items) % 2:
                raise HistoryError("a map key has no value", "", number)
            pairs = dict(zip(items[::2], items[1::2], strict=True))
        except TypeError:
            raise HistoryError("invalid map key", "", number) from None
        if self._is_event(begun) or len(self._stack) == 1:
            return pairs
        return Table(sorted(pairs.items(), key=canonical))

    def _atom(self, token: str, number: int) -> Any:
        """Parse a keyword, symbol or number on line `number`, and cache its value."""
        first = token[0]
        value: Any
        if first == ":":
            value = token[1:]
            if not value:
                raise HistoryError("a keyword has no name", "", number)
        elif first.isdigit() or (first in "+-" and len(token) > 1 and token[1].isdigit()):
            if len(token) > 4000:
                raise HistoryError("a number has more than 4,000 digits", "", number)
            if _INTEGER.match(token):
                value = int(token.removesuffix("N"))
            elif _FLOAT.match(token):
                value = float(token.removesuffix("M"))
            else:
                value = token
        else:
            value = token
        if len(self._atoms) < 100_000 and len(token) < 64:
            self._atoms[token] = value
        return value


def _unescape(text: str, number: int) -> str:
    def replaced(found: re.Match[str]) -> str:
        name = found.group(1)
        if len(name) == 5:
            return chr(int(name[1:], 16))
        if name not in _ESCAPES:
            raise HistoryError(f"invalid escape \\{name} in a string", "", number)
        return _ESCAPES[name]

    return _ESCAPE.sub(replaced, text)


def read_value(text: str) -> Any:
    """Parse `text` as exactly one EDN value, or raise `HistoryError`."""
    reader = EdnReader()
    forms = list(reader.forms([(1, f"[[{text}\n]]")]))
    if len(forms) != 1 or len(forms[0].value) != 1 or len(forms[0].value[0]) != 1:
        raise HistoryError(f"expected exactly one value: {text[:60]!r}")
    return forms[0].value[0][0]
