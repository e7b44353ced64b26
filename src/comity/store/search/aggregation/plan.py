"""Turns the clauses of FT.AGGREGATE into stages for one index."""

from collections.abc import Callable, Iterator
from functools import partial

from comity.store.errors import CommandError
from comity.store.search.aggregation.batches import Origin
from comity.store.search.aggregation.properties import Properties
from comity.store.search.aggregation.reducers import Reducer, parse_reducer
from comity.store.search.aggregation.stages import Arrange, Compute, GroupBy, Stage
from comity.store.search.aggregation.syntax import (
    Clause,
    Formula,
    Grouping,
    Load,
    Reduction,
    Request,
    Window,
    alias_or,
)
from comity.store.search.expressions.syntax import parse_expression
from comity.store.search.options import Options, shown
from comity.store.search.search_syntax import parse_search
from comity.store.state.index_definition import Definition

DEFAULT_SORTED_ROWS = 10

_NOT_FOR_EXPRESSION = b"Property `%b` not loaded nor in pipeline"
_NOT_FOR_SORT = b"Property `%b` not loaded nor in schema"
_NOT_FOR_GROUP = b"No such property `%b`"
_NOT_FOR_REDUCER = b"Property is not present in document or pipeline: `%b`"


class Plan:
    """A checked command. The constructor raises `CommandError`. `draws` are random numbers for samples,
    and `report` is that of `parse_search`.
    """

    def __init__(
        self,
        definition: Definition,
        request: Request,
        draws: Iterator[int],
        report: Callable[[], object] = bool,
    ) -> None:
        self.definition, self.request, self._draws = definition, request, draws
        self.search = parse_search(definition, request.search_words, report)
        self.properties = Properties(definition, self.search.dialect)
        self.stages: list[Stage] = []
        self.tokens = 0
        for name in sorted(self.search.distance_names):
            self.properties.add_column(name, Origin.DISTANCE, name)
        if request.adds_scores:
            self.properties.add_column(b"__score", Origin.SCORE, b"")
        for clause in request.clauses:
            self._add(clause)

    @property
    def groups_all_rows(self) -> bool:
        """Whether a GROUPBY comes before any SORTBY or LIMIT."""
        return isinstance(
            next((each for each in self.stages if not isinstance(each, Compute)), None), GroupBy
        )

    def _add(self, clause: Clause) -> None:
        properties = self.properties
        match clause:
            case Load(words):
                if words is None:
                    properties.load_all()
                items = Options(words or ())
                while items:
                    source = items.value(b"LOAD").removeprefix(b"@")
                    properties.load(source, alias_or(items, source))
            case Formula(text, name):
                slot_of = partial(properties.slot_of, error=_NOT_FOR_EXPRESSION, may_load=False)
                expression = parse_expression(text, slot_of, self.tokens)
                self.tokens += expression.tokens
                self.stages.append(Compute(expression, None if name is None else properties.define(name)))
            case Grouping(names, reductions):
                slots = [properties.slot_of(each, _NOT_FOR_GROUP) for each in names]
                self.stages.append(GroupBy(slots, list(map(self._reducer, reductions))))
                properties.regroup([*names, *(each.name for each in reductions)])
            case Window(order, offset, count):
                keys = [(properties.slot_of(each, _NOT_FOR_SORT), descends) for each, descends in order]
                self.stages.append(Arrange(keys, offset, DEFAULT_SORTED_ROWS if count is None else count))

    def _reducer(self, reduction: Reduction) -> Reducer:
        function, words = reduction.function, Options(reduction.words)

        def read_slot() -> int:
            return self.properties.slot_of(words.value(function).removeprefix(b"@"), _NOT_FOR_REDUCER)

        reducer = parse_reducer(function, words, read_slot, self._draws)
        if words:
            raise CommandError(b"Bad arguments for %b: there are too many" % shown(function))
        return reducer
