"""The clients: writers and readers, holders of leases, watchers, and the ticks of the fronts."""

from itertools import count, groupby

from comity.replica import SeededRng
from comity.simulator.errors import ViolationFound
from comity.units import MILLISECOND_NS, SECOND_NS
from comity_selftest.revisions.connection import Connection, Steps
from comity_selftest.revisions.ledger import FIRST_REVISION, OK, Call, Ledger, Watch
from comity_selftest.revisions.model import (
    RELATIONS,
    Comparison,
    Delete,
    Pair,
    Put,
    Range,
    Request,
    Span,
    Txn,
    words_of,
)

FOLDERS = ("a/", "b/", "held/")
NAMES_PER_FOLDER = 8
EVERYTHING = Span("", is_prefix=True)
TICK_NS = 300 * MILLISECOND_NS
COMPACTION_NS, ABSENCE_NS = 600 * MILLISECOND_NS, 200 * MILLISECOND_NS
TTLS_S = (1, 2, 3)
PAGE_BYTES = (1, 200, 1 << 20)


class Clients:
    """The programs of all clients. They end when `is_working`, or for the others `is_watching`, is unset."""

    def __init__(self, seed: int, ledger: Ledger) -> None:
        self.is_working = self.is_watching = self.has_fronts = True
        self.watched: dict[Connection, int] = {}
        """The revision through which each watcher has its events."""
        self.resumptions = 0
        """How often a watcher has left, in order to resume."""
        self._stream, self._ledger, self._numbers = SeededRng(seed, "revision clients"), ledger, count(1)

    # -- writers and readers

    def work(self, link: Connection, pause_ms: int) -> Steps[None]:
        """Send random requests."""
        stream, seen = self._stream, FIRST_REVISION
        while self.is_working:
            yield stream.below(2 * pause_ms * MILLISECOND_NS)
            draw = stream.below(100)
            if draw < 4:
                revision = max(FIRST_REVISION, self._ledger.last_revision - stream.pick((0, 2, 10)))
                call = yield from link.call("COMPACT", revision, is_write=True)
            elif draw < 40:
                revision = stream.pick((0, 0, max(FIRST_REVISION, seen + 2 - stream.below(15))))
                call = yield from self._read(link, Range(self._span(), revision, stream.pick((0, 0, 2))))
            else:
                request: Request = self._txn(seen) if draw < 65 else self._write(stream.pick(FOLDERS[:2]))
                call = yield from self.send(link, request)
            seen = max(seen, call.revision)

    def send(self, link: Connection, request: Request) -> Steps[Call]:
        """Send a request that may write."""
        name, *arguments = words_of(request)
        return (yield from link.call(str(name), *arguments, request=request, is_write=True))

    def _read(self, link: Connection, request: Range) -> Steps[Call]:
        """Read all pages. If one fails, the first is dropped too, and the failure is judged in its place."""
        arguments = (*list(words_of(request))[1:], "BYTES", self._stream.pick(PAGE_BYTES))
        first = yield from link.call("RANGE", *arguments, request=request)
        while first.outcome == OK and (cursor := first.reply[3]):
            first.request = None
            page = yield from link.call("RANGE", *arguments, "CURSOR", cursor)
            if page.outcome != OK:
                page.request = request._replace(revision=request.revision or first.revision)
                break
            _, found, more, cursor, pairs = page.reply
            first.reply = [first.revision, first.reply[1] + found, more, cursor, first.reply[4] + pairs]
            first.request = request
        return first

    def _name(self, folder: str = "") -> str:
        return f"{folder or self._stream.pick(FOLDERS)}{self._stream.below(NAMES_PER_FOLDER)}"

    def _span(self) -> Span:
        folder = Span(self._stream.pick(FOLDERS), is_prefix=True)
        return self._stream.pick((Span(self._name()), folder, EVERYTHING))

    def _put(self, name: str, lease: int) -> Put:
        return Put(name, f"v{next(self._numbers)}".ljust(self._stream.pick((0, 0, 0, 150)), "."), lease)

    def _write(self, folder: str) -> Put | Delete:
        stream, leases = self._stream, self._ledger.lease_ids[-3:]
        if stream.chance(0.25):
            return Delete(Span(folder, is_prefix=True) if stream.chance(0.4) else Span(self._name(folder)))
        return self._put(self._name(folder), stream.pick(leases) if leases and stream.chance(0.2) else 0)

    def _txn(self, seen: int) -> Txn:
        stream = self._stream
        operands = {"version": stream.below(3), "mod": seen - stream.below(8), "create": 0, "lease": 0}
        fields = stream.shuffled(list(operands))[: stream.below(3)]
        comparisons = (
            Comparison(self._name(), each, stream.pick(list(RELATIONS)), operands[each]) for each in fields
        )
        return Txn(tuple(comparisons), self._branch(), self._branch())

    def _branch(self) -> tuple[Put | Delete | Range, ...]:
        """Return steps that write no name twice."""
        stream, folder = self._stream, self._stream.pick(FOLDERS[:2])
        other = FOLDERS[1] if folder == FOLDERS[0] else FOLDERS[0]
        names = sorted({self._name(folder) for _ in range(stream.below(5))})
        steps: list[Put | Delete | Range] = [self._put(name, 0) for name in names]
        if stream.chance(0.5):
            steps.append(self._write(other))
        if stream.chance(0.5):
            steps.append(Range(self._span()))
        return tuple(stream.shuffled(steps))

    def compact(self, link: Connection) -> Steps[None]:
        """Compact at the current revision now and then, as Kubernetes does."""
        while self.is_working:
            yield self._stream.below(2 * COMPACTION_NS)
            yield from link.call("COMPACT", self._ledger.last_revision, is_write=True)

    # -- leases

    def hold(self, link: Connection) -> Steps[None]:
        """Grant leases, attach names to each, renew it for a while, and then revoke or abandon it."""
        stream = self._stream
        while self.is_working:
            lease, ttl_s = next(self._numbers), stream.pick(TTLS_S)
            if (yield from link.call("GRANT", ttl_s, "ID", lease, is_write=True)).outcome != OK:
                continue
            self._ledger.lease_ids.append(lease)
            for _ in range(stream.between(1, 7)):
                yield from self.send(link, self._put(self._name(stream.pick(("", FOLDERS[2]))), lease))
            for _ in range(stream.below(5)):
                yield stream.below(ttl_s * SECOND_NS * 2 // 3)
                if self.is_working:
                    yield from link.call("RENEW", lease)
            if stream.chance(0.25):
                yield from link.call("REVOKE", lease)
            yield stream.below(SECOND_NS)

    def tick(self, link: Connection) -> Steps[None]:
        """Move the lease clock, and have large deletions and compactions swept."""
        clock = leases = read_ns = 0
        while self._ledger.grace_ns and (yield from link.call("TICK", "STORE")).outcome != OK:
            pass  # This gives the map its quota, in the format that has a grace too.
        while self.is_watching:
            yield TICK_NS
            if not self.has_fronts:
                leases = 0
                continue
            after = ("AFTER", clock, (link.now_ns - read_ns) // MILLISECOND_NS)
            call = yield from (link.call("TICK", *after) if leases else link.call("INFO"))
            if call.outcome == OK:
                clock, leases, read_ns = call.reply[1], call.reply[2], link.now_ns
            while call.outcome == OK and call.reply[3] and self.has_fronts:
                call = yield from link.call("TICK")

    # -- watchers

    def audit(self, link: Connection) -> Steps[None]:
        """Record the events of every revision. Nothing is compacted that this watcher has yet to see."""
        while self.is_watching:
            start = self._ledger.last_revision + 1
            call = yield from self._next_events(link, Watch(EVERYTHING, start), 1 << 20)
            if call.outcome == OK and call.reply:
                events = [Pair(*each[:6]) for each in call.reply[3]]
                revisions = [(mod, list(run)) for mod, run in groupby(events, lambda each: each.mod)]
                if [mod for mod, _ in revisions] != list(range(start, call.reply[1] + 1)):
                    raise ViolationFound("watch", f"{call} skips or repeats a revision: {call.reply}")
                self._ledger.events.update(revisions)
            elif call.error == "REVCOMPACTED":
                raise ViolationFound("watch", f"{call} meets a compaction that no client has asked for")
            self.watched[link] = self._ledger.last_revision

    def watch(self, link: Connection, pause_ms: int, leaves: bool = False) -> Steps[None]:
        """Follow a span. A watcher that meets a compaction lists it, and continues from there.

        With `leaves`, it disconnects now and then, and later resumes at another node. As in a front, only
        a watcher that is established may read the events that a compaction has not freed yet.
        """
        stream, is_established = self._stream, False
        span, page_bytes = self._span(), stream.pick(PAGE_BYTES)
        self.watched[link] = FIRST_REVISION
        while self.is_watching:
            watch = Watch(span, self.watched[link] + 1, is_established and self._ledger.grace_ns > 0)
            call = yield from self._next_events(link, watch, page_bytes)
            if call.outcome == OK and call.reply:
                self.watched[link], is_established = call.reply[1], True
            elif call.error == "REVCOMPACTED":
                listing = yield from self._read(link, Range(span))
                if listing.outcome == OK and listing.request:
                    self.watched[link] = listing.revision
            if leaves and self.is_working and stream.chance(0.3):
                link.move_on()
                self.resumptions, is_established = self.resumptions + 1, False
                yield stream.below(2 * ABSENCE_NS)
            yield stream.below(2 * pause_ms * MILLISECOND_NS + 1) if self.is_working else 0

    def _next_events(self, link: Connection, watch: Watch, page_bytes: int) -> Steps[Call]:
        """Return the last call of those that it takes to get whole revisions, with all their events."""
        start, cursor = watch.start, ""
        events: list[object] = []
        while True:
            options = ("PREV", "BYTES", page_bytes, "CURSOR", cursor, "BLOCK", 0)
            call = yield from link.call("EVENTS", start, *watch.words(), *options)
            if call.outcome != OK or not call.reply:
                call.request = watch._replace(start=start)
                return call
            revision, through, cursor, page = call.reply
            start, events = through + 1, events + page
            if not cursor:
                call.request, call.reply = watch, [revision, through, cursor, events]
                return call
