"""Reads the words of FT.AGGREGATE, as far as that is possible without knowing the index."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from comity.store.errors import CommandError
from comity.store.search.limits import MAX_OPTIONS, MAX_QUERY_TERMS, MAX_RETURNED
from comity.store.search.options import Options, over_limit, shown, unsupported
from comity.store.search.search_syntax import NO_TIMEOUT

MAX_SORT_KEYS = 8
MAX_REDUCERS = 256
MAX_REDUCER_ARGUMENTS = 4
MAX_EXPRESSION_BYTES = 256 << 10
"""The length of all expressions of one command."""
MAX_IDLE_MS = 300_000
DEFAULT_CURSOR_ROWS = 1000

_QUERY_FLAGS = b"VERBATIM", b"NOSTOPWORDS", b"INORDER", b"WITHOUTCOUNT"
_QUERY_VALUES = b"DIALECT", b"LANGUAGE", b"SLOP", b"EXPANDER", b"FORMAT"
_QUERY_LISTS = b"PARAMS", b"INFIELDS", b"INKEYS"
_UNSUPPORTED = b"WITHCOUNT", b"WITHSCHEMA", b"WITHSCORES", b"WITHSORTKEYS", b"WITHPAYLOADS", b"NOCONTENT"


class Load(NamedTuple):
    """The words of LOAD, or None for `*`."""

    words: Sequence[bytes] | None


class Formula(NamedTuple):
    """APPLY, or FILTER if it has no name."""

    text: bytes
    name: bytes | None


class Reduction(NamedTuple):
    """REDUCE."""

    function: bytes
    words: Sequence[bytes]
    name: bytes


class Grouping(NamedTuple):
    """GROUPBY."""

    names: list[bytes]
    reductions: list[Reduction]


@dataclass
class Window:
    """SORTBY and LIMIT. As in Redis, those between two GROUPBYs act together, at the place of the first."""

    order: list[tuple[bytes, bool]] = field(default_factory=list)
    """Each name, and whether it descends."""
    offset: int = 0
    count: int | None = None


Clause = Load | Formula | Grouping | Window


class Request:
    """The parts of a command. The constructor raises `CommandError`."""

    def __init__(self, args: Sequence[bytes]) -> None:
        self.search_words = [b"FT.SEARCH", *args[1:3]]
        """The search that finds the documents."""
        self.clauses: list[Clause] = []
        self.adds_scores = False
        self.timeout_ms = NO_TIMEOUT
        self.cursor_rows: int | None = None
        self.max_idle_ms = MAX_IDLE_MS
        self.size_bytes = sum(map(len, args))
        self._options = Options(args, 3)
        self._scorer_words: list[bytes] = []
        self._last_window: Window | None = None
        self._reducer_count = self._expression_bytes = 0
        for _ in range(MAX_OPTIONS):
            if self._options:
                self._read_clause(self._options.value(b"FT.AGGREGATE").upper())
        if self._options:
            raise over_limit(b"the number of options", MAX_OPTIONS)
        if self.adds_scores:  # redis-py always names a scorer, also for an index that cannot rank.
            self.search_words += b"WITHSCORES", *self._scorer_words

    def _read_clause(self, name: bytes) -> None:
        options = self._options
        match name:
            case b"LOAD":
                words = None if options.accept(b"*") else options.values(name, 3 * MAX_RETURNED)
                self.clauses.append(Load(words))
            case b"APPLY" | b"FILTER":
                self._expression_bytes += len(text := options.value(name))
                if self._expression_bytes > MAX_EXPRESSION_BYTES:
                    raise over_limit(b"the length of the expressions in bytes", MAX_EXPRESSION_BYTES)
                self.clauses.append(Formula(text, alias_or(options, text) if name == b"APPLY" else None))
            case b"GROUPBY":
                self._read_grouping(options.values(name, MAX_RETURNED))
            case b"SORTBY":
                self._read_order(options.values(name, 2 * MAX_SORT_KEYS))
            case b"LIMIT":
                window = self._window()
                window.offset, window.count = options.count(name), options.count(name)
            case _:
                self._read_option(name)

    def _read_option(self, name: bytes) -> None:
        options = self._options
        if name == b"WITHCURSOR":
            self._read_cursor()
        elif name == b"TIMEOUT":
            self.timeout_ms = options.count(name)
        elif name == b"ADDSCORES":
            self.adds_scores = True
        elif name == b"SCORER":
            self._scorer_words = [name, options.value(name)]
        elif name in _QUERY_FLAGS:
            self.search_words.append(name)
        elif name in _QUERY_VALUES:
            self.search_words += name, options.value(name)
        elif name in _QUERY_LISTS:
            values = options.values(name, 2 * MAX_QUERY_TERMS)
            self.search_words += name, b"%d" % len(values), *values
        elif name in _UNSUPPORTED:
            raise unsupported(name + b" in FT.AGGREGATE", b"use LOAD, ADDSCORES or REDUCE COUNT")
        else:
            raise options.unknown()

    def _read_cursor(self) -> None:
        given: dict[bytes, int] = {}
        while name := self._options.accept(*{b"COUNT", b"MAXIDLE"}.difference(given)):
            given[name] = self._options.count(name)
            if not given[name]:
                raise CommandError(b"Bad arguments for %b: expected an integer of at least 1" % name)
        self.cursor_rows = given.get(b"COUNT", DEFAULT_CURSOR_ROWS)
        self.max_idle_ms = min(given.get(b"MAXIDLE", MAX_IDLE_MS), MAX_IDLE_MS)

    def _read_grouping(self, names: Sequence[bytes]) -> None:
        options, grouping = self._options, Grouping([name[1:] for name in names], [])
        for name in names:
            if not name.startswith(b"@"):
                problem = b"Bad arguments for GROUPBY: Unknown property `%b`. Did you mean `@%b`?"
                raise CommandError(problem % (shown(name), shown(name)))
        while options.accept(b"REDUCE"):
            self._reducer_count += 1
            if self._reducer_count > MAX_REDUCERS:
                raise over_limit(b"the number of reducers", MAX_REDUCERS)
            function, words = options.value(b"REDUCE"), options.values(b"REDUCE", MAX_REDUCER_ARGUMENTS)
            generated = b"__generated_alias" + function + b",".join(word.lstrip(b"@") for word in words)
            grouping.reductions.append(Reduction(function, words, alias_or(options, generated.lower())))
        self.clauses.append(grouping)
        self._last_window = None

    def _read_order(self, words: Sequence[bytes]) -> None:
        order: list[tuple[bytes, bool]] = []
        for word in words:
            if word.startswith(b"@"):
                order.append((word[1:], False))
            elif order and word.upper() in (b"ASC", b"DESC"):
                order[-1] = order[-1][0], word.upper() == b"DESC"
            else:
                raise CommandError(b"MISSING ASC or DESC after sort field (%b)" % shown(word))
        if len(order) > MAX_SORT_KEYS:
            raise over_limit(b"the number of properties in SORTBY", MAX_SORT_KEYS)
        if self._last_window is not None and self._last_window.order:
            raise CommandError(b"Multiple SORTBY steps are not allowed; name all properties in one")
        if order:
            self._window().order = order
        if self._options.accept(b"MAX") and (count := self._options.count(b"MAX")):
            self._window().count = count

    def _window(self) -> Window:
        if self._last_window is None:
            self._last_window = Window()
            self.clauses.append(self._last_window)
        return self._last_window


def alias_or(options: Options, default: bytes) -> bytes:
    """Read `AS name`, if that follows."""
    return options.value(b"AS") if options.accept(b"AS") else default
