"""The steps of FT.AGGREGATE and FT.CURSOR READ; see `comity.store.search.aggregation`."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import dataclass
from functools import partial
from typing import cast

from comity.node.search.scope import Scope, Shard
from comity.node.search.steps import SLICE, Answer, Round, Steps, check_ready, parsed, statistics
from comity.store.errors import CommandError
from comity.store.search import shard_search
from comity.store.search.aggregation.batches import Batch, decode_batch
from comity.store.search.aggregation.budget import MAX_HELD_BYTES, Wait
from comity.store.search.aggregation.pipeline import Pipeline, Reply
from comity.store.search.aggregation.plan import Plan
from comity.store.search.aggregation.shard_rows import rows_command
from comity.store.search.aggregation.syntax import Request
from comity.store.search.ranking.clauses import needs_statistics

MAX_NODE_BYTES = 2 * MAX_HELD_BYTES
NO_MEMORY = b"ERR the aggregations and cursors of this node hold more than %d bytes; try again later"
NOT_FOUND = b"Cursor not found"


@dataclass(eq=False)
class Memory:
    """What all aggregations of a node hold, as of their last slices."""

    held_bytes: int = 0


class Aggregation:
    """One FT.AGGREGATE, with the reads of its cursor.

    The runner starts `steps` anew when the shards change. So all progress is kept here, and none in them.
    """

    def __init__(self, request: Request, draws: Iterator[int], memory: Memory) -> None:
        self.request, self._draws, self._memory = request, draws, memory
        self.pipeline: Pipeline | None = None
        self._reply: tuple[Reply, Iterator[Wait]] | None = None
        self._held_bytes = 0
        self._has_replied = self._has_ended = False

    def steps(self, protocol: int, max_rows: int | None, max_bytes: int, scope: Scope) -> Steps:
        """Produce the next rows."""
        yield SLICE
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
            self._account(self.pipeline.budget.held_bytes)
            if wait is Wait.ROWS:
                yield from self._fetch(self.pipeline, scope)
                self._account(self.pipeline.budget.held_bytes)
            yield SLICE
        encoded = reply.finish()
        self._account(self.pipeline.budget.held_bytes)
        self._reply, self._has_replied, self._has_ended = None, True, reply.is_last
        return encoded

    def end_command(self) -> bool:
        """Return whether another read may follow. It may not if a failure has lost rows."""
        has_lost_rows = self._reply is not None and self._reply[0].count > 0
        self._reply = None
        return self._has_replied and not self._has_ended and not has_lost_rows

    def close(self) -> None:
        """Give up the memory."""
        self.pipeline = None
        self._account(0)

    def _run_slice(self, waits: Iterator[Wait]) -> Wait | None:
        try:
            return next(waits, None)
        except Exception:
            self._has_ended = True  # A generator that has raised would seem to have no more rows.
            raise

    def _account(self, held_bytes: int) -> None:
        growth, self._held_bytes = held_bytes - self._held_bytes, held_bytes
        self._memory.held_bytes += growth
        if growth > 0 and self._memory.held_bytes > MAX_NODE_BYTES:
            self._has_ended = True
            raise CommandError(NO_MEMORY % MAX_NODE_BYTES)

    def _fetch(self, pipeline: Pipeline, scope: Scope) -> Generator[Round, list[Answer], None]:
        is_scored = self.request.adds_scores and needs_statistics(scope.definition, pipeline.plan.search)
        if is_scored and pipeline.statistics is None:
            pipeline.statistics = yield from statistics(scope, self.request.search_words)
        wanted = pipeline.feed.wanted(scope.shards)
        wanted_of = {scope.shards[at].number: each for at, each in wanted.items()}

        def command(shard: Shard, version: int) -> list[bytes]:
            number = scope.definition.number
            where = shard_search.Scope(number, shard.skipped_prefixes, version, shard.ignores_locks)
            where.statistics = pipeline.statistics
            return rows_command(where, wanted_of[shard.number], self.request.search_words)

        batches = yield Round([scope.shards[at] for at in wanted], command, decode_batch)
        yield from check_ready(scope, batches)
        for at, batch in zip(wanted, batches, strict=True):
            pipeline.feed.add(at, cast("Batch", batch))
