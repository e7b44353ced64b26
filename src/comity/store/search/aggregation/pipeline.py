"""Joins the stages of a plan, and writes their rows into replies."""

from collections.abc import Iterator

from comity.formats import resp
from comity.store.errors import LimitError
from comity.store.search.aggregation.budget import Budget, Stream, Wait
from comity.store.search.aggregation.feed import Feed
from comity.store.search.aggregation.plan import Plan
from comity.store.search.aggregation.properties import WHOLE_SLOT
from comity.store.search.aggregation.stages import GroupBy
from comity.store.search.expressions.values import VALUE_BYTES, Items, Matches, Row, Value, as_text
from comity.store.search.ranking.statistics import Statistics
from comity.store.search.results import results_map

TOO_LARGE = b"ERR the reply would exceed %d bytes: use LIMIT, or WITHCURSOR with a lower COUNT"


class Pipeline:
    """An aggregation in progress."""

    def __init__(self, plan: Plan) -> None:
        self.plan, self.budget = plan, Budget()
        self.statistics: Statistics | None = None
        """Read once, so that the scores of all batches are comparable."""
        parsed_bytes = VALUE_BYTES * (4 * plan.tokens + len(plan.request.search_words[2]))
        self.budget.hold(plan.request.size_bytes + parsed_bytes)
        nearest = plan.search.nearest
        count = None if nearest is None else nearest.count
        self.feed = Feed(plan.properties.columns, count, self.budget, plan.groups_all_rows)
        self.rows: Stream
        match plan.stages:
            case [GroupBy() as first, *others]:
                self.rows = first.run_on_blocks(self.feed.blocks(), self.budget)
            case others:
                self.rows = self.feed.rows()
        for stage in others:
            self.rows = stage.run(self.rows, self.budget)


class Reply:
    """The next rows of a pipeline, in one version of RESP."""

    def __init__(self, pipeline: Pipeline, protocol: int, max_bytes: int) -> None:
        self._pipeline, self._budget = pipeline, pipeline.budget
        self._protocol, self._max_bytes = protocol, max_bytes
        self._body = bytearray()
        self._first_total = 0
        self.count = 0
        """The number of rows that have been taken from the pipeline."""
        self.is_last = False

    def fill(self, max_rows: int | None) -> Iterator[Wait]:
        """Take up to `max_rows` rows. Raise `CommandError` if the pipeline fails."""
        for row in self._pipeline.rows:
            if isinstance(row, Wait):
                yield row
                continue
            if not self.count:
                self._first_total = self._budget.total
            self.count += 1
            yield from self._write_row(row)
            if self.count == max_rows:
                return
        self.is_last = True

    def finish(self) -> bytes:
        """Return the filled reply. In RESP2, Redis reports the total as it was at the first row."""
        total, self._budget.total = self._budget.total, 0
        self._budget.hold(-len(self._body))
        if self._protocol == 2:
            total = self._first_total if self.count else total
            return b"*%d\r\n:%d\r\n" % (1 + self.count, total) + self._body
        return results_map(self.count, [self._body], total)

    def _write_row(self, row: Row) -> Iterator[Wait]:
        slots = self._pipeline.plan.properties.slots
        shown: dict[Value, Value] = {name: row[slot] for name, slot in slots.items() if slot in row}
        if isinstance(whole := row.get(WHOLE_SLOT), Items):
            for at in range(0, len(whole.values), 2):
                shown.setdefault(whole.values[at], whole.values[at + 1])
                if self._budget.ends_slice(1):
                    yield Wait.TURN
        if self._protocol == 2:
            self._write(b"*%d\r\n" % (2 * len(shown)))
        else:
            self._write(b"%%2\r\n+extra_attributes\r\n%%%d\r\n" % len(shown))
        yield from self._write_values(each for pair in shown.items() for each in pair)
        if self._protocol != 2:
            self._write(b"+values\r\n*0\r\n")

    def _write_values(self, values: Iterator[Value]) -> Iterator[Wait]:
        for value in values:
            if isinstance(value, Items):
                self._write(encoded := b"*%d\r\n" % len(value.values))
                yield from self._write_values(iter(value.values))
            else:
                text = value.text if isinstance(value, Matches) else as_text(value)
                self._write(encoded := resp.null(self._protocol) if value is None else resp.bulk(text))
            if self._budget.ends_slice(1, len(encoded)):
                yield Wait.TURN

    def _write(self, encoded: bytes) -> None:
        if len(self._body) + len(encoded) > self._max_bytes:
            raise LimitError(TOO_LARGE % self._max_bytes)
        self._budget.hold(len(encoded))
        self._body += encoded
