"""The steps of FT.AGGREGATE and FT.CURSOR READ; see `comity.store.search.aggregation`."""

from collections.abc import Generator, Iterator
from functools import partial
from typing import cast

from comity.node.runtime.context import NodeContext
from comity.node.runtime.request_memory import MEDIUM_BYTES, SMALL_BYTES, Use
from comity.node.runtime.turn import LongTask
from comity.node.search.scope import Scope, Shard
from comity.node.search.steps import PAUSE, SLICE, Answer, Round, Steps, check_ready, parsed, statistics
from comity.store.errors import CommandError
from comity.store.search import shard_search
from comity.store.search.aggregation.batches import Batch, decode_batch
from comity.store.search.aggregation.budget import Budget, Wait
from comity.store.search.aggregation.pipeline import Pipeline, Reply
from comity.store.search.aggregation.plan import Plan
from comity.store.search.aggregation.shard_rows import rows_command
from comity.store.search.aggregation.syntax import Request
from comity.store.search.ranking.clauses import needs_statistics

NO_MEMORY = b"ERR the aggregations and cursors of this node hold more than %d bytes; try again later"
NOT_FOUND = b"Cursor not found"


class _MustYieldError(Exception):
    """An aggregation has to free its memory for the others, and to start over in its turn."""


class Memory:
    """What all aggregations of a node hold, as of their last slices."""

    def __init__(self, context: NodeContext) -> None:
        self._context, self._account = context, context.memory
        self.held_bytes = 0
        self.starting: dict[Aggregation, None] = {}
        """Those that have returned no rows yet, oldest first. All but the first can be made to start over."""
        self._account.track(Use.AGGREGATIONS, lambda: self.held_bytes)

    def exceeded_limit(self, own_bytes: int) -> int:
        """Return the limit if an aggregation of this size has no room, or else 0."""
        limit = self._account.share(Use.AGGREGATIONS)
        reserve = self._account.floor_bytes if own_bytes <= MEDIUM_BYTES else 0
        return limit if self.held_bytes > limit + reserve else 0

    def free(self, budget: Budget) -> None:
        """Free what an ended aggregation has left. That is much faster than another one can grow."""
        if budget.is_slow_to_free:
            self._context.offload(LongTask(lambda pause: budget.free(partial(pause, 0, 0))), lambda: None)


class Aggregation:
    """One FT.AGGREGATE, with the reads of its cursor.

    The runner starts `steps` anew when the shards change. So a cursor's progress is kept here.
    """

    def __init__(self, request: Request, draws: Iterator[int], memory: Memory) -> None:
        self.request, self._draws, self._memory = request, draws, memory
        self.pipeline: Pipeline | None = None
        self._reply: tuple[Reply, Iterator[Wait]] | None = None
        self.held_bytes = 0
        self._granted_bytes = 0
        """The size for which it last found room. A cursor may keep that, and add a small page."""
        self._has_replied = self._has_ended = False

    def steps(self, protocol: int, max_rows: int | None, max_bytes: int, scope: Scope) -> Steps:
        """Produce the next rows."""
        if not self._has_replied:
            self._memory.starting[self] = None
        yield SLICE
        while True:
            try:
                return (yield from self._fill(protocol, max_rows, max_bytes, scope))
            except _MustYieldError:
                self.close()
            while not self._is_first:
                yield PAUSE

    def steps_from_start(self, protocol: int, max_bytes: int, scope: Scope) -> Steps:
        """Produce all rows, without any that an earlier attempt has read at another instant."""
        self.close()
        self._has_replied = self._has_ended = False
        return self.steps(protocol, None, max_bytes, scope)

    def _fill(self, protocol: int, max_rows: int | None, max_bytes: int, scope: Scope) -> Steps:
        if self.pipeline is None or self.pipeline.plan.definition.number != scope.definition.number:
            if self._has_replied:
                raise CommandError(NOT_FOUND)
            parse = partial(Plan, scope.definition, self.request, self._draws)
            plan = yield from parsed(self.request.search_words[2], parse)
            self.pipeline, self._reply = Pipeline(plan), None
        if self._reply is None:
            reply = Reply(self.pipeline, protocol, max_bytes)
            self._reply = reply, reply.fill(max_rows)
        reply, waits = self._reply
        while (wait := self._run_slice(waits)) is not None:
            yield from self._make_room(self.pipeline.budget.held_bytes)
            if wait is Wait.ROWS:
                yield from self._fetch(self.pipeline, scope)
                yield from self._make_room(self.pipeline.budget.held_bytes)
            yield SLICE
        yield from self._make_room(self.pipeline.budget.held_bytes)
        encoded = reply.finish()
        self._account(self.pipeline.budget.held_bytes)
        self._reply, self._has_replied, self._has_ended = None, True, reply.is_last
        return encoded

    def end_command(self) -> bool:
        """Return whether another read may follow. It may not if a failure has lost rows."""
        has_lost_rows = self._reply is not None and self._reply[0].count > 0
        self._reply = None
        self._memory.starting.pop(self, None)
        return self._has_replied and not self._has_ended and not has_lost_rows

    def close(self) -> None:
        """Give up the memory."""
        if self.pipeline is not None:
            self._memory.free(self.pipeline.budget)
        self.pipeline = self._reply = None
        self._account(0)

    def _run_slice(self, waits: Iterator[Wait]) -> Wait | None:
        try:
            return next(waits, None)
        except Exception:
            self._has_ended = True  # A generator that has raised would seem to have no more rows.
            raise

    def _account(self, held_bytes: int) -> None:
        self._memory.held_bytes += held_bytes - self.held_bytes
        self.held_bytes = held_bytes

    @property
    def _is_first(self) -> bool:
        return next(iter(self._memory.starting), None) is self

    def _make_room(self, held_bytes: int) -> Generator[Round, list[Answer]]:
        """Count memory. If there is no room, yield to older aggregations or wait for younger ones to yield.
        Refuse only if cursors and other requests leave too little.
        """
        memory = self._memory
        self._account(held_bytes)
        allowed_bytes = self._granted_bytes + SMALL_BYTES if self._has_replied else 0
        while held_bytes > allowed_bytes and (limit := memory.exceeded_limit(held_bytes)):
            if not (self._has_replied or self._is_first):
                raise _MustYieldError
            if not any(each.held_bytes > MEDIUM_BYTES for each in list(memory.starting)[1:]):
                self._has_ended = True
                raise CommandError(NO_MEMORY % limit)
            yield PAUSE
        if held_bytes > allowed_bytes:
            self._granted_bytes = held_bytes

    def _fetch(self, pipeline: Pipeline, scope: Scope) -> Generator[Round, list[Answer]]:
        is_scored = self.request.adds_scores and needs_statistics(scope.definition, pipeline.plan.search)
        if is_scored and pipeline.statistics is None:
            pipeline.statistics = yield from statistics(scope, self.request.search_words)
        wanted = pipeline.feed.wanted(scope.shards)
        wanted_of = {scope.shards[at].number: each for at, each in wanted.items()}

        def command(shard: Shard, version: int) -> list[bytes]:
            number = scope.definition.number
            where = shard_search.Scope(number, shard.skipped_prefixes, version, shard.ignores_locks)
            where.statistics, where.reading = pipeline.statistics, shard.reading
            return rows_command(where, wanted_of[shard.number], self.request.search_words)

        batches = yield Round([scope.shards[at] for at in wanted], command, decode_batch)
        yield from check_ready(scope, batches)
        for at, batch in zip(wanted, batches, strict=True):
            pipeline.feed.add(at, cast("Batch", batch))
