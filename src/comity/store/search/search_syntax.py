"""The parser of FT.SEARCH."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from comity.store.compat.arguments import arity_error
from comity.store.errors import CommandError
from comity.store.search.limits import (
    MAX_FIELDS,
    MAX_OFFSET,
    MAX_OPTIONS,
    MAX_QUERY_TERMS,
    MAX_RESULTS,
    MAX_RETURNED,
)
from comity.store.search.options import (
    NO_GEO,
    NO_RANKING,
    NO_STEMMING,
    Options,
    over_limit,
    shown,
    unsupported,
)
from comity.store.search.query import EVERYTHING, NOTHING, And, Condition, Returned, Search
from comity.store.search.query_reader import QueryReader
from comity.store.search.query_syntax import parse_query
from comity.store.search.query_terms import between
from comity.store.search.query_vectors import NO_PROXIMITY
from comity.store.search.sources import SOURCES
from comity.store.state.index_definition import Definition, FieldKind

_UNSUPPORTED = {
    **dict.fromkeys((b"WITHSCORES", b"ADDSCORES", b"SCORER", b"EXPLAINSCORE", b"PAYLOAD"), NO_RANKING),
    **dict.fromkeys((b"LANGUAGE", b"EXPANDER"), NO_STEMMING),
    **dict.fromkeys((b"SLOP", b"INORDER"), NO_PROXIMITY),
    **dict.fromkeys((b"HIGHLIGHT", b"SUMMARIZE", b"WITHPAYLOADS", b"WITHSORTKEYS"), b"use RETURN"),
    b"GEOFILTER": NO_GEO,
    b"WITHCURSOR": b"page with LIMIT",
}
_WITHOUT_EFFECT = frozenset({b"VERBATIM", b"WITHCOUNT", b"WITHOUTCOUNT"})
"""Words are never stemmed, and the count is always exact."""


@dataclass
class _Request:
    """The options of FT.SEARCH. Some of them decide how the query is parsed."""

    definition: Definition
    offset: int = 0
    count: int = 10
    sort_by: bytes | None = None
    is_descending: bool = False
    returned: tuple[Returned, ...] | None = None
    has_content: bool = True
    dialect: int = 1
    only_keys: frozenset[bytes] | None = None
    only_fields: frozenset[int] = frozenset()
    ignores_stop_words: bool = True
    parameters: dict[bytes, bytes] = field(default_factory=dict)
    filters: list[Condition] = field(default_factory=list)

    def read(self, options: Options) -> None:
        match name := options.value(b"FT.SEARCH").upper():
            case b"LIMIT":
                self.offset, self.count = (
                    options.count(b"the offset of LIMIT", MAX_OFFSET),
                    options.count(name, MAX_RESULTS),
                )
            case b"SORTBY":
                if self.sort_by is not None:
                    raise CommandError(b"ERR Multiple SORTBY steps are not allowed")
                self.sort_by = options.value(name)
                self.is_descending = options.accept(b"ASC", b"DESC") == b"DESC"
            case b"RETURN":
                self._read_returned(Options(options.values(name, 3 * MAX_RETURNED)))
            case b"NOCONTENT":
                self.has_content = False
            case b"PARAMS":
                self._read_parameters(options.values(name, 2 * MAX_QUERY_TERMS))
            case b"DIALECT":
                self.dialect = options.count(name)
                if not 1 <= self.dialect <= 4:
                    raise CommandError(b"ERR DIALECT requires an integer from 1 to 4")
            case b"INKEYS":
                self.only_keys = frozenset(options.values(name, MAX_OFFSET))
            case b"INFIELDS":
                self.only_fields = frozenset(
                    self._field(each, "TEXT") for each in set(options.values(name, MAX_FIELDS))
                )
            case b"NOSTOPWORDS":
                self.ignores_stop_words = False
            case b"FILTER":
                self._read_filter(options)
            case b"TIMEOUT":
                options.count(name)  # A search never returns partial results.
            case b"FORMAT":
                if not options.accept(b"STRING"):
                    raise unsupported(b"FORMAT " + options.value(name), b"use FORMAT STRING")
            case _ if name in _UNSUPPORTED:
                raise unsupported(name, _UNSUPPORTED[name])
            case _ if name not in _WITHOUT_EFFECT:
                raise options.unknown()

    def _field(self, name: bytes, kind: FieldKind) -> int:
        for position, each in enumerate(self.definition.fields):
            if each.name == name and each.kind == kind:
                return position
        raise CommandError(
            b"ERR Unknown field: the index has no %b field `%b`" % (kind.encode(), shown(name))
        )

    def _read_returned(self, items: Options) -> None:
        returned: dict[bytes, Returned] = {}
        while items:
            source = items.value(b"RETURN")
            name = items.value(b"RETURN") if items.accept(b"AS") else source
            if source.startswith(b"$"):
                SOURCES[self.definition.on].is_single(source)  # Rejects a malformed path.
            returned.setdefault(name, Returned(source, name))
        if len(returned) > MAX_RETURNED:
            raise over_limit(b"RETURN", MAX_RETURNED)
        self.returned = tuple(returned.values())

    def _read_parameters(self, pairs: Sequence[bytes]) -> None:
        if self.parameters or not pairs or len(pairs) % 2:
            raise CommandError(
                b"ERR Bad arguments for PARAMS: give it once, with pairs of a name and a value"
            )
        self.parameters = dict(zip(pairs[::2], pairs[1::2], strict=True))
        if 2 * len(self.parameters) < len(pairs):
            raise CommandError(b"ERR Duplicate parameter in PARAMS")

    def _read_filter(self, options: Options) -> None:
        position = self._field(options.value(b"FILTER"), "NUMERIC")
        first, second = options.value(b"FILTER"), options.value(b"FILTER")
        low, high = (Options([each.removeprefix(b"(")]).number(b"FILTER") for each in (first, second))
        found = between(position, low, first.startswith(b"("), high, second.startswith(b"("))
        self.filters.append(found if self.definition.fields[position].is_searchable else NOTHING)


def _sort_name(definition: Definition, name: bytes, distance_names: frozenset[bytes]) -> bytes:
    kinds = {each.name: each.kind for each in definition.fields}
    if name not in kinds and name not in distance_names:
        raise CommandError(b"ERR Property `%b` not loaded nor in schema" % shown(name))
    if kinds.get(name) == "VECTOR":
        raise unsupported(b"SORTBY of a vector", b"sort by the name of its distance")
    return name


def parse_search(definition: Definition, args: Sequence[bytes]) -> Search:
    """Parse all words of FT.SEARCH, or raise `CommandError`."""
    if len(args) < 3:
        raise arity_error(args[0])
    options, request = Options(args, 3), _Request(definition)
    for _ in range(MAX_OPTIONS):
        if not options:
            break
        request.read(options)
    if options:
        raise over_limit(b"the number of options", MAX_OPTIONS)
    scope = [
        position
        for position, each in enumerate(definition.fields)
        if each.kind == "TEXT"
        and each.is_searchable
        and (not request.only_fields or position in request.only_fields)
    ]
    stop_words = frozenset(definition.stop_words if request.ignores_stop_words else ())
    reader = QueryReader(definition, args[2], request.dialect, request.parameters)
    condition, nearest, distance_names = parse_query(reader, scope, stop_words)
    if request.filters:
        condition = And((*request.filters, *(() if condition == EVERYTHING else (condition,))))
    return Search(
        condition,
        nearest,
        request.offset,
        request.count,
        b"" if request.sort_by is None else _sort_name(definition, request.sort_by, distance_names),
        request.is_descending,
        request.returned,
        request.has_content and request.returned != (),
        request.dialect,
        request.only_keys,
        distance_names,
    )
