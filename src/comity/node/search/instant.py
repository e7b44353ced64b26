"""Makes the reads of one query see one instant of all its shards.

A query first reads the shards as they are, and then checks that none has changed since its first answer. That
is the double collect of `txn.validate.lock_free`, with one `Stamp` for all documents of a shard.

If one has changed, the same check is made on snapshots, which take a moment however long the query is, and
the query starts again on those. If writes disturb that too, they are held back until it has succeeded.
"""

from collections.abc import Callable, Generator, Sequence
from typing import cast

from comity.formats import phrases, resp
from comity.node.runtime.context import NodeContext
from comity.node.search.scope import Rejected, Scope, Shard
from comity.node.search.steps import PAUSE, Answer, Round, Steps, check_ready
from comity.node.txn.lua.write_holds import WriteHolds
from comity.store.search import shard_search
from comity.store.search.aggregation.batches import Batch
from comity.store.search.pages import Page, Reading, Stamp, State, decode_page
from comity.store.search.snapshots import stamp_command

MAX_LOST_SNAPSHOTS = 5
"""How often a query starts again because a replica has restarted, or another one has answered."""
UNSETTLED = resp.error(
    f"TRYAGAIN the shards of this index could not be read at one instant: {phrases.NOTHING_DONE}; try again"
)

Stamps = dict[int, Stamp]
"""By group ID."""


class Instant:
    """The attempts of one query. They outlast its `steps`, which the runner starts anew if shards change."""

    def __init__(self, context: NodeContext, holds: WriteHolds, start: Callable[[Scope], Steps]) -> None:
        self._context, self._holds, self._start = context, holds, start
        self.name = b"%d.%d.%d" % (context.node, context.incarnation, context.next_request_id())
        """That of its snapshots."""
        self.snapshot_groups: set[int] = set()
        """The groups that may have one."""
        self.is_linearizable = True
        """At a weaker level, replicas may lag, so each shard is read at an instant of its own."""
        self.needs_snapshots = False

    def hold_writes(self, scope: Scope) -> None:
        """Ask for a hold, which ends once the snapshots are taken."""
        self.needs_snapshots = True
        self._holds.request(self, [shard.number for shard in scope.shards])

    def steps(self, scope: Scope) -> Steps:
        """Execute the query."""
        if not self.needs_snapshots:
            seen: Stamps = {}
            reply = yield from self._read(scope, Reading(), seen)
            if reply is not None and (yield from self._is_unchanged(scope, seen)):
                return reply
            self.needs_snapshots = True
        for _ in range(MAX_LOST_SNAPSHOTS):
            stamps, at_ms = yield from self._take_snapshots(scope)
            self._holds.release(self)
            if (reply := (yield from self._read(scope, Reading(self.name, at_ms), stamps))) is not None:
                return reply
        raise Rejected(UNSETTLED)

    def _read(
        self, scope: Scope, reading: Reading, seen: Stamps
    ) -> Generator[Round, list[Answer], bytes | None]:
        """Return the query's reply, or None as soon as a shard's answers are from different states."""
        steps = self._start(
            scope._replace(shards=tuple(each._replace(reading=reading) for each in scope.shards))
        )
        try:
            asked = next(steps)
            while True:
                answers = yield asked
                for shard, answer in zip(asked.shards, answers, strict=True):
                    stamp = answer.stamp if isinstance(answer, Page | Batch) else None
                    if answer.state is State.LOST or (
                        stamp and not _is_same(seen.setdefault(shard.number, stamp), stamp, reading)
                    ):
                        return None
                asked = steps.send(answers)
        except StopIteration as finished:
            return cast("bytes", finished.value)

    def _is_unchanged(self, scope: Scope, seen: Stamps) -> Generator[Round, list[Answer], bool]:
        if len(seen) < 2 or not self.is_linearizable:
            return True
        later = yield from self._stamps(scope, scope.shards, b"")
        return all(_is_same(stamp, later[number], Reading()) for number, stamp in seen.items())

    def _take_snapshots(self, scope: Scope) -> Generator[Round, list[Answer], tuple[Stamps, int]]:
        """Take snapshots of one instant, and return their stamps and its time.

        Expiry cannot be held back, so it counts as no change. All snapshots are read as of the latest of
        their times instead, once no shard can still save a document that expires by then.
        """
        self.snapshot_groups.update(shard.number for shard in scope.shards)
        earlier = yield from self._stamps(scope, scope.shards, self.name)
        if len(earlier) < 2 or not self.is_linearizable:
            return earlier, 0
        give_up_ns, checked = self._context.now_ns + self._context.request_timeout_ns, scope.shards
        while self._context.now_ns < give_up_ns:
            at_ms = max(stamp.now_ms for stamp in earlier.values())
            later = earlier | (yield from self._stamps(scope, checked, self.name))
            changed = [
                each for each in checked if later[each.number].last_change != earlier[each.number].last_change
            ]
            if not changed and not any(0 < stamp.next_expiry_ms <= at_ms for stamp in later.values()):
                return later, at_ms
            if len(changed) == 1 and checked is scope.shards:
                # The instant of one read needs no check, if the other shards are the same before and after.
                earlier = later | (yield from self._stamps(scope, changed, self.name))
                checked = tuple(each for each in scope.shards if each not in changed)
                continue
            if changed:
                earlier = later
                self.hold_writes(scope)
            elif checked is scope.shards:
                yield PAUSE  # A shard's clock is behind.
            checked = scope.shards
        raise Rejected(UNSETTLED)

    def _stamps(
        self, scope: Scope, shards: Sequence[Shard], snapshot: bytes
    ) -> Generator[Round, list[Answer], Stamps]:
        def command(shard: Shard, version: int) -> list[bytes]:
            number = scope.definition.number
            where = shard_search.Scope(number, (), version, shard.ignores_locks, reading=Reading())
            return stamp_command(where, snapshot)

        pages = cast("list[Page]", (yield Round(shards, command, decode_page)))
        yield from check_ready(scope, pages)
        return {shard.number: cast("Stamp", page.stamp) for shard, page in zip(shards, pages, strict=True)}


def _is_same(one: Stamp, other: Stamp, reading: Reading) -> bool:
    has_same_time = bool(reading.snapshot) or one.next_expiry_ms == other.next_expiry_ms
    return has_same_time and one.last_change == other.last_change
