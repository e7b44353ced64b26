"""The parser of FT.SEARCH."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from comity.store.compat.arguments import arity_error
from comity.store.errors import CommandError
from comity.store.search.geo.syntax import Circle, read_geofilter
from comity.store.search.limits import (
    MAX_FIELDS,
    MAX_OFFSET,
    MAX_OPTIONS,
    MAX_QUERY_TERMS,
    MAX_RESULTS,
    MAX_RETURNED,
    MAX_RETURNED_PATH_BYTES,
)
from comity.store.search.options import (
    NO_PHONETICS,
    Options,
    over_limit,
    shown,
    unsupported,
)
from comity.store.search.query import EVERYTHING, NOTHING, And, Condition, Returned, Search
from comity.store.search.query_reader import QueryReader
from comity.store.search.query_syntax import parse_query
from comity.store.search.query_terms import between
from comity.store.search.ranking.clauses import with_ranking
from comity.store.search.ranking.scorers import checked_scorer
from comity.store.search.sources import SOURCES
from comity.store.search.text.query_options import TEXT_OPTIONS, TextOptions
from comity.store.state.index_definition import Definition, FieldKind

DEFAULT_DIALECT = 1
NO_TIMEOUT = 0

_UNSUPPORTED = {
    **dict.fromkeys((b"ADDSCORES", b"EXPLAINSCORE"), b"use WITHSCORES"),
    b"PAYLOAD": b"use another SCORER than HAMMING",
    b"EXPANDER": NO_PHONETICS,
    **dict.fromkeys((b"HIGHLIGHT", b"SUMMARIZE", b"WITHPAYLOADS", b"WITHSORTKEYS"), b"use RETURN"),
    b"WITHCURSOR": b"page with LIMIT",
}
_WITHOUT_EFFECT = frozenset({b"WITHCOUNT", b"WITHOUTCOUNT"})
"""The count is always exact."""


class _Filter(NamedTuple):
    """The range that FILTER gives for a field."""

    name: bytes
    low: float
    excludes_low: bool
    high: float
    excludes_high: bool

    def condition(self, definition: Definition) -> Condition:
        position = _position(definition, self.name, "NUMERIC")
        found = between(position, self.low, self.excludes_low, self.high, self.excludes_high)
        return found if definition.fields[position].is_searchable else NOTHING


@dataclass
class _Request:
    """The options of FT.SEARCH, as far as they can be read without knowing the index."""

    offset: int = 0
    count: int = 10
    sort_by: bytes | None = None
    is_descending: bool = False
    returned: tuple[Returned, ...] | None = None
    has_content: bool = True
    scorer: bytes | None = None
    with_scores: bool = False
    dialect: int = DEFAULT_DIALECT
    timeout_ms: int = NO_TIMEOUT
    only_keys: frozenset[bytes] | None = None
    only_fields: Sequence[bytes] = ()
    text: TextOptions = field(default_factory=TextOptions)
    parameters: dict[bytes, bytes] = field(default_factory=dict)
    filters: list[_Filter] = field(default_factory=list)
    circles: list[tuple[bytes, Circle]] = field(default_factory=list)

    def read(self, options: Options) -> None:
        match name := options.value(b"FT.SEARCH").upper():
            case b"LIMIT":
                self.offset, self.count = (
                    options.count(b"the offset of LIMIT", MAX_OFFSET),
                    options.count(name, MAX_RESULTS),
                )
            case b"SORTBY":
                if self.sort_by is not None:
                    raise CommandError(b"Multiple SORTBY steps are not allowed")
                self.sort_by = options.value(name)
                self.is_descending = options.accept(b"ASC", b"DESC") == b"DESC"
            case b"RETURN":
                self._read_returned(Options(options.values(name, 3 * MAX_RETURNED)))
            case b"NOCONTENT":
                self.has_content = False
            case b"SCORER":
                self.scorer = checked_scorer(options.value(name))
            case b"WITHSCORES":
                self.with_scores = True
            case b"PARAMS":
                self._read_parameters(options.values(name, 2 * MAX_QUERY_TERMS))
            case b"DIALECT":
                self.dialect = options.count(name)
                if not 1 <= self.dialect <= 4:
                    raise CommandError(b"ERR DIALECT requires an integer from 1 to 4")
            case b"INKEYS":
                self.only_keys = frozenset(options.values(name, MAX_OFFSET))
            case b"INFIELDS":
                self.only_fields = options.values(name, MAX_FIELDS)
            case _ if name in TEXT_OPTIONS:
                self.text.read(name, options)
            case b"FILTER":
                self._read_filter(options)
            case b"GEOFILTER":
                self.circles.append(read_geofilter(options))
            case b"TIMEOUT":
                self.timeout_ms = options.count(name)
            case b"FORMAT":
                if not options.accept(b"STRING"):
                    raise unsupported(b"FORMAT " + options.value(name), b"use FORMAT STRING")
            case _ if name in _UNSUPPORTED:
                raise unsupported(name, _UNSUPPORTED[name])
            case _ if name not in _WITHOUT_EFFECT:
                raise options.unknown()

    def _read_returned(self, items: Options) -> None:
        returned: dict[bytes, Returned] = {}
        while items:
            source = items.value(b"RETURN")
            name = items.value(b"RETURN") if items.accept(b"AS") else source
            returned.setdefault(name, Returned(source, name))
        if len(returned) > MAX_RETURNED:
            raise over_limit(b"RETURN", MAX_RETURNED)
        self.returned = tuple(returned.values())

    def _read_parameters(self, pairs: Sequence[bytes]) -> None:
        if self.parameters or not pairs or len(pairs) % 2:
            raise CommandError(b"Bad arguments for PARAMS: give it once, with pairs of a name and a value")
        self.parameters = dict(zip(pairs[::2], pairs[1::2], strict=True))
        if 2 * len(self.parameters) < len(pairs):
            raise CommandError(b"Duplicate parameter in PARAMS")

    def _read_filter(self, options: Options) -> None:
        name, first, second = (options.value(b"FILTER") for _ in range(3))
        low, high = (Options([each.removeprefix(b"(")]).number(b"FILTER") for each in (first, second))
        self.filters.append(_Filter(name, low, first.startswith(b"("), high, second.startswith(b"(")))


def _position(definition: Definition, name: bytes, kind: FieldKind) -> int:
    for position, each in enumerate(definition.fields):
        if each.name == name and each.kind == kind:
            return position
    raise CommandError(b"Unknown field: the index has no %b field `%b`" % (kind.encode(), shown(name)))


def _sort_name(definition: Definition, name: bytes, distance_names: frozenset[bytes]) -> bytes:
    kinds = {each.name: each.kind for each in definition.fields}
    if name not in kinds and name not in distance_names:
        raise CommandError(b"Property `%b` not loaded nor in schema" % shown(name))
    if kinds.get(name) == "VECTOR":
        raise unsupported(b"SORTBY of a vector", b"sort by the name of its distance")
    return name


def _read_request(args: Sequence[bytes]) -> _Request:
    if len(args) < 3:
        raise arity_error(args[0])
    options, request = Options(args, 3), _Request()
    for _ in range(MAX_OPTIONS):
        if not options:
            break
        request.read(options)
    if options:
        raise over_limit(b"the number of options", MAX_OPTIONS)
    return request


def timeout_ms_of(args: Sequence[bytes]) -> int:
    """Return the TIMEOUT of FT.SEARCH. Malformed options have none, and `parse_search` reports them."""
    if b"TIMEOUT" in map(bytes.upper, args[3:]):
        with suppress(CommandError):
            return _read_request(args).timeout_ms
    return NO_TIMEOUT


def parse_search(
    definition: Definition, args: Sequence[bytes], report: Callable[[], object] = bool
) -> Search:
    """Parse all words of FT.SEARCH, or raise `CommandError`. Call `report` every few milliseconds."""
    request = _read_request(args)
    paths = [source for source, _ in request.returned or () if source.startswith(b"$")]
    if sum(map(len, paths)) > MAX_RETURNED_PATH_BYTES:
        raise over_limit(b"the length of the paths of RETURN in bytes", MAX_RETURNED_PATH_BYTES)
    for path in paths:
        SOURCES[definition.on].is_single(path)  # Rejects a malformed path.
    filters = [each.condition(definition) for each in request.filters]
    for name, circle in request.circles:
        filters.append(circle.condition(definition.fields, _position(definition, name, "GEO")))
    only_fields = {_position(definition, name, "TEXT") for name in dict.fromkeys(request.only_fields)}
    scope = [
        position
        for position, each in enumerate(definition.fields)
        if each.kind == "TEXT" and each.is_searchable and (not only_fields or position in only_fields)
    ]
    reader = QueryReader(definition, args[2], request.dialect, request.parameters, report)
    clause, nearest, distance_names = parse_query(reader, scope, request.text)
    condition = clause.condition
    if filters:
        condition = And((*filters, *(() if condition == EVERYTHING else (condition,))))
    search = Search(
        condition=condition,
        nearest=nearest,
        offset=request.offset,
        count=request.count,
        sort_by=b"" if request.sort_by is None else _sort_name(definition, request.sort_by, distance_names),
        is_descending=request.is_descending,
        returned=request.returned,
        has_content=request.has_content and request.returned != (),
        dialect=request.dialect,
        only_keys=request.only_keys,
        distance_names=distance_names,
        clause=clause,
        filters=tuple(filters),
    )
    return with_ranking(definition, search, request.scorer, request.with_scores)
