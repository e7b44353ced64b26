"""Garbage collection of tombstones, without letting deleted keys come back (CASPaxos, section 3.1).

1. *Every* acceptor accepts the tombstone (2a).
2. Every proposer drops its cached promise, advances its ballot counter past the tombstone's, and confirms
that it has no undecided write of the key (2b).
3. Every acceptor that holds this tombstone, with no later promise, erases it and raises its floor: the
minimum ballot for keys that it does not store (2c, 2d).

The paper rejects delayed messages with per-proposer ages. Here a single floor suffices: a delayed message has
a ballot no higher than the tombstone's, because a higher promise would have prevented the erasure.
"""

from collections.abc import Iterator

from comity.protocols.paxos.acceptor_table import AcceptorTable
from comity.protocols.paxos.ballots import NONE, Ballot
from comity.protocols.paxos.common import SharedState
from comity.protocols.paxos.messages import Erase, Erased, Release, Released
from comity.protocols.paxos.outbox import Outbox
from comity.protocols.paxos.timers import Timed
from comity.replica import NEVER, NodeId
from comity.replica.registers import CLIENT
from comity.replica.walks import PAUSE, walk_with_pauses

MAX_TOMBSTONE_BYTES = 4096
"""The stored size above which a sweep assumes, without decoding it, that a register is not a tombstone."""
MAX_COLLECT_RESENDS = 3
"""The number of times that a step of a collection is resent before the collection is aborted."""
MAX_WINDOW_GROWTH = 128
"""The limit on concurrent collections, as a multiple of `collect_window`."""
SWEEP_SPEEDUP = 32
"""Divides the pause after a step of a sweep in which at least one key in eight was a new tombstone."""


class Collection(Timed):
    """The progress of collecting one tombstone."""

    __slots__ = ("answered", "ballot", "current_request", "key", "resends")

    def __init__(self, key: bytes) -> None:
        super().__init__()
        self.key = key
        self.ballot: Ballot = NONE
        """The ballot at which every acceptor holds the tombstone."""
        self.current_request: Release | Erase | None = None
        """The request of the current step, or None while the tombstone is being replicated."""
        self.answered: dict[NodeId, bool] = {}
        """The replicas that have agreed to the current step."""
        self.resends = 0


class CollectTimer(Timed):
    """The timer for starting the collection of queued tombstones."""

    __slots__ = ()


class SweepTimer(Timed):
    """The timer for the next step of the scan for unqueued tombstones."""

    __slots__ = ()


class TombstoneCollector:
    """Collects the tombstones that this replica wrote or found in a sweep."""

    def __init__(self, common: SharedState, acceptors: AcceptorTable, outbox: Outbox) -> None:
        self.common = common
        self.options = common.options
        self.acceptors = acceptors
        self.outbox = outbox
        self.random = common.context.stream("paxos.sweep")
        self.tombstones: dict[bytes, int] = {}
        """The queued keys and their earliest collection times, roughly in time order."""
        self.collections: dict[bytes, Collection] = {}
        """The garbage collections in progress, by key."""
        self.window = self.options.collect_window
        """The limit on `collections`. It grows with each success while more tombstones wait than it admits,
        and otherwise shrinks, so that little is attempted while a replica is down.
        """
        self.collect_timer = CollectTimer()
        self.sweep_timer = SweepTimer()
        self.sweep_position: tuple[int, bytes] = (0, b"")
        """The (hash, storage key) of the last entry that the sweep scanned."""
        self.sweep_again = False
        """Whether another sweep must follow the current one."""
        self._is_behind = False
        """Whether due tombstones wait for long, or the queue is filling up."""
        self._collected = 0

    def take_late_collections(self) -> int | None:
        """Return the number of tombstones collected since the last call, or None unless it is behind."""
        collected, self._collected = self._collected, 0
        return collected if self._is_behind else None

    # -- finding tombstones

    def enqueue(self, now_ns: int, key: bytes, delay_ns: int) -> None:
        """Queue a tombstone for collection after `delay_ns`. If the queue is full, leave it to a sweep."""
        if key in self.tombstones or key in self.collections:
            return
        if len(self.tombstones) >= self.options.max_tombstones:
            self.start_sweep(now_ns)
            return
        self.tombstones[key] = now_ns + delay_ns
        if self.collect_timer.deadline_ns > now_ns + delay_ns or self.collect_timer.deadline_ns < 0:
            self.common.timers.arm(self.collect_timer, now_ns + delay_ns)

    def pop_due_keys(self, now_ns: int) -> Iterator[bytes]:
        """Dequeue and yield the keys whose tombstones are due for collection, within the limit on concurrent
        collections.
        """
        room = min(self.window - len(self.collections), self._max_window // 4)  # Keeps the turn short.
        due = [key for key, due_ns in self.tombstones.items() if due_ns <= now_ns][: max(room, 0)]
        for key in due:
            del self.tombstones[key]
            yield key
        options, earliest_ns = self.options, min(self.tombstones.values(), default=NEVER)
        is_filling = earliest_ns <= now_ns and 2 * len(self.tombstones) >= options.max_tombstones
        self._is_behind = is_filling or earliest_ns <= now_ns - options.collect_ns
        if self.tombstones:
            self.common.timers.arm(self.collect_timer, max(earliest_ns, now_ns + options.collect_ns // 8))

    def start_sweep(self, now_ns: int) -> None:
        """Schedule an incremental scan of all registers, or another pass if one is already running."""
        if self.sweep_timer.deadline_ns == NEVER or self.sweep_timer.deadline_ns < 0:
            self.common.timers.arm(self.sweep_timer, now_ns + self.options.sweep_ns)
        else:
            self.sweep_again = True

    def sweep(self, now_ns: int, timer: SweepTimer) -> None:
        """Scan the next few registers for tombstones, including keys that were prepared but never written."""
        cells, options = self.acceptors.disk.cells, self.options
        last: tuple[int, bytes] | None = None
        seen, queued = 0, len(self.tombstones)
        for position, name, cell in walk_with_pauses(cells, self.sweep_position[0]):
            if (position, name) <= self.sweep_position:
                continue
            if seen == options.sweep_keys or (seen and cells.full):
                break
            seen += 1
            last = (position, name)
            if name == PAUSE:
                break
            if name[:1] == CLIENT and len(cell) <= MAX_TOMBSTONE_BYTES and self.acceptors.is_tombstone(cell):
                if len(self.tombstones) < options.max_tombstones:
                    self.enqueue(now_ns, name[1:], self.retry_delay_ns())
                else:
                    self.sweep_again = True
        self.sweep_position = last or (0, b"")
        if last is None:
            if not self.sweep_again:
                return
            self.sweep_again = False
        is_behind = 8 * (len(self.tombstones) - queued) >= options.sweep_keys
        self.common.timers.arm(timer, now_ns + options.sweep_ns // (SWEEP_SPEEDUP if is_behind else 1))

    # -- the steps of a collection

    def begin(self, key: bytes) -> None:
        """Start tracking a collection, whose first step replicates the tombstone to all acceptors (2a)."""
        self.collections[key] = Collection(key)

    def on_tombstone_replicated(self, now_ns: int, key: bytes, ballot: Ballot | None) -> None:
        """Handle the end of the round that replicates a tombstone to all acceptors.

        If all accepted it at `ballot`, ask the proposers to release the key (step 2b). If `ballot` is None,
        abort the collection.
        """
        collection = self.collections.get(key)
        if collection is None or collection.current_request is not None:
            return
        if ballot is None:
            self.end(now_ns, collection)
            return
        collection.ballot = ballot
        self.begin_step(now_ns, collection, Release(key, ballot))

    def begin_step(self, now_ns: int, collection: Collection, item: Release | Erase) -> None:
        """Start the next step of a tombstone's collection by sending `item` to all replicas, which must all
        agree.
        """
        collection.current_request = item
        collection.answered = {}
        collection.resends = 0
        self.common.timers.arm(collection, now_ns + self.common.rtt.retry_timeout_ns())
        self.outbox.broadcast(item)

    def on_released(self, now_ns: int, sender: NodeId, item: Released) -> None:
        """Record a proposer's release, and start erasing once all have released the key."""
        collection = self.record_response(now_ns, sender, item, Release, item.free)
        if collection is not None:
            self.begin_step(now_ns, collection, Erase(item.key, item.ballot))

    def on_erased(self, now_ns: int, sender: NodeId, item: Erased) -> None:
        """Record an acceptor's erasure. The collection ends once all have erased the key, or one declines."""
        collection = self.record_response(now_ns, sender, item, Erase, item.gone)
        if collection is not None:
            self.common.report.count("collected")
            self._collected += 1
            self.end(now_ns, collection)

    def record_response(
        self, now_ns: int, sender: NodeId, item: Released | Erased, kind: type, agreed: bool
    ) -> Collection | None:
        """Record a response, and return its collection once all replicas agree. One refusal aborts it."""
        collection = self.collections.get(item.key)
        if (
            collection is None
            or type(collection.current_request) is not kind
            or collection.ballot != item.ballot
        ):
            return None
        if not agreed:
            self.end(now_ns, collection)
            return None
        collection.answered[sender] = True
        return collection if self.common.quorums.has_everyone(collection.answered) else None

    def end(self, now_ns: int, collection: Collection) -> None:
        """End a collection, and queue another attempt if the tombstone is still stored here."""
        collection.deadline_ns = -1
        self.collections.pop(collection.key, None)
        remains = self.acceptors.is_tombstone(self.acceptors.disk.cells.get(CLIENT + collection.key))
        window = self.window + (-1 if remains or len(self.tombstones) < self.window else 1)
        self.window = max(self.options.collect_window, min(window, self._max_window))
        if remains:
            self.enqueue(now_ns, collection.key, self.retry_delay_ns())

    @property
    def _max_window(self) -> int:
        return MAX_WINDOW_GROWTH * self.options.collect_window

    def retry_delay_ns(self) -> int:
        """Return a random retry delay, so that two replicas collecting the same key stop colliding."""
        return self.options.collect_ns * self.random.between(8, 64) // 8

    def on_timer(self, now_ns: int, collection: Collection) -> None:
        """Resend the current step to the replicas that have not replied, or abort after too many resends."""
        if collection.resends >= MAX_COLLECT_RESENDS or collection.current_request is None:
            self.end(now_ns, collection)
            return
        collection.resends += 1
        self.outbox.send(self.common.quorums.voters_except(collection.answered), collection.current_request)
        self.common.timers.arm(collection, now_ns + self.common.rtt.retry_timeout_ns() * 2)

    def find_violation(self) -> str:
        """Describe a violated limit of the collector, or return ""."""
        waiting, under_way = len(self.tombstones), len(self.collections)
        if waiting > self.options.max_tombstones or under_way > self._max_window:
            return f"too many tombstones: {waiting} are waiting, and {under_way} are being collected"
        return ""
