"""A queue that serializes transactions on the same keys, which would otherwise abort each other.

Transactions in one batch cannot conflict, because they run in order on one overlay. So a transaction that has
to wait joins its node's next *round*. A round has one place in the cluster's queue (see `claims`), and leaves
it in as few batches as possible. A client thus waits for one round per node, not for one commit per client.

Each transaction still waits for its own keys only. One that needs a *stuck* key leaves its other keys to
those behind it.
"""

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Sequence
from itertools import islice
from operator import attrgetter

import msgspec

from comity.node.runtime.context import NodeContext
from comity.node.txn.commit.claims import Claims
from comity.node.txn.commit.plans import MAX_BATCH_BYTES, BatchKey, CommitPlan
from comity.node.txn.transaction import Transaction
from comity.replica import NEVER
from comity.store.state.txn_table import TxnTable
from comity.units import MILLISECOND_NS

POLL_INTERVAL_NS = 10 * MILLISECOND_NS
"""The longest time between two checks of the waiting transactions."""
MAX_SCANNED_TXNS = 1000
"""How many waiting transactions one call of `pop_ready` examines, besides those that need a stuck key."""
MAX_BATCH_TXNS = 256
"""The maximum number of transactions that leave the queue together to be committed as one batch."""
PATIENCE_COMMITS = 8
"""A wait that lasts as long as this many commits is more than the queue explains."""
MIN_GATHER_NS, MAX_GATHER_NS = 20 * MILLISECOND_NS, 250 * MILLISECOND_NS
"""The limits on how long a transaction whose keys are free waits for the rest of its round."""
MIN_STUCK_NS = 300 * MILLISECOND_NS
"""A key is not stuck before it has been unavailable for this long."""
GATHERED_SHARE = 0.8
"""A batch starts at once if this share of its transactions is free."""

_is_in_round = attrgetter("txn.is_in_round")

OnReserved = Callable[[list[Transaction]], None]


class QueuedTxn(msgspec.Struct, eq=False):
    """A transaction that waits for its keys, and after a conflict until `not_before_ns`."""

    txn: Transaction
    keys: Collection[bytes]
    work: CommitPlan | OnReserved
    """The plan to prepare, or the function that executes the transaction."""
    batch_key: BatchKey | None
    """None if it runs alone."""
    not_before_ns: int = 0
    free_ns: int = NEVER
    """The time since which it could have started."""
    yields: Callable[[], bool] = bool
    """Returns whether it prefers to wait a moment longer, although it could start."""


class ReadyBatch(msgspec.Struct, eq=False):
    """Transactions that leave the queue together."""

    key: BatchKey | None
    members: list[QueuedTxn] = []
    size_bytes: int = 0
    needing_all: set[bytes] = set()
    """The keys of the members that need all quorums of the batch."""
    used_by_watchers: set[bytes] = set()
    """The keys in the commands of the members with WATCH, which run before the others."""

    def accepts(self, queued: QueuedTxn) -> bool:
        """Return whether a transaction may join. The loss of any quorum stops a whole batch, so one that
        needs fewer joins only if it would then have to wait for a member's keys anyway.
        """
        key, own = self.key, queued.batch_key
        if key is None or own is None or key.kind != own.kind:
            return False
        return key == own or (own.quorums < key.quorums and not self.needing_all.isdisjoint(queued.keys))

    def add(self, queued: QueuedTxn) -> bool:
        """Add a transaction and return True, unless the batch is full or may write a key that it watches."""
        if len(self.members) == MAX_BATCH_TXNS or self.size_bytes >= MAX_BATCH_BYTES:
            return False
        if queued.txn.watches and isinstance(plan := queued.work, CommitPlan):
            if any(watch[0] in self.used_by_watchers for _, watch in queued.txn.watches):
                return False
            self.used_by_watchers.update(*[part.named_keys for part in plan.parts.values()])
        self.members.append(queued)
        self.size_bytes += queued.txn.request.size
        if queued.batch_key == self.key:
            self.needing_all.update(queued.keys)
        return True


class _Selection:
    """The batches that one pass over the queue forms."""

    def __init__(self, busy: set[bytes]) -> None:
        self.batches: dict[Hashable, ReadyBatch] = {}
        self.batch_of: dict[bytes, ReadyBatch] = {}
        self.unavailable = busy
        """The keys that are reserved or locked, or for which an earlier transaction waits."""

    def is_free(self, queued: QueuedTxn, claimed: set[bytes]) -> bool:
        """Return whether a transaction's keys are free, given those on which a peer goes first."""
        if not self.unavailable.isdisjoint(queued.keys):
            return False
        batch_of = self.batch_of
        if batch_of.keys().isdisjoint(queued.keys):
            return claimed.isdisjoint(queued.keys)
        # Joining a batch that has the claimed keys anyway delays no other node.
        batch, *others = set(filter(None, map(batch_of.get, queued.keys)))
        return not others and batch.accepts(queued) and batch_of.keys() >= claimed.intersection(queued.keys)

    def start(self, queued: QueuedTxn) -> bool:
        """Put a transaction whose keys are free into its batch. Return whether that has taken it."""
        batch = next(filter(None, map(self.batch_of.get, queued.keys)), None)
        if batch is None and (batch := self.batches.get(queued.batch_key or queued)) is None:
            batch = self.batches[queued.batch_key or queued] = ReadyBatch(queued.batch_key)
        if not batch.add(queued):
            return False
        self.batch_of.update(dict.fromkeys(queued.keys, batch))
        return True


class TxnWaitQueue:
    """A queue that releases transactions in the order of their timestamps per key, once their keys are free.

    `lock_tables` returns the lock tables of the local replicas; locks in other groups are not visible here.
    """

    def __init__(
        self, context: NodeContext, claims: Claims, lock_tables: Callable[[], Sequence[TxnTable]]
    ) -> None:
        self.waiting: list[QueuedTxn] = []
        self.deadline_ns = NEVER
        """When to call `pop_ready` again, even if no key is released before then."""
        self.is_changed = False
        """Whether a transaction may be able to start before then."""
        self._context, self._claims, self._lock_tables = context, claims, lock_tables
        self._reserved_keys: Counter[bytes] = Counter()
        """For each key, the number of transactions that have left the queue and not yet released it."""
        self._unavailable_ns: dict[bytes, int] = {}
        """For each key that a transaction waits for, the time since which this node has had no turn at it."""
        self._stuck: set[bytes] = set()
        """The stuck keys that the latest pass has found."""
        self._commit_ns = 0
        """The smoothed time that a batch takes to get its votes."""

    def add(self, queued: QueuedTxn) -> None:
        """Add a transaction."""
        self._claims.assign_timestamp(queued.txn)
        self.waiting.append(queued)
        self.is_changed = True

    def release(self, keys: Collection[bytes]) -> None:
        """Release keys that were reserved for a transaction."""
        reserved, self.is_changed = self._reserved_keys, True
        for key in keys:
            reserved[key] -= 1
            if reserved[key] <= 0:
                del reserved[key]

    def replace_reservation(self, before: Collection[bytes], keys: Collection[bytes]) -> None:
        """Replace a transaction's reservation of the keys `before` with a reservation of `keys`."""
        self._reserved_keys.update(keys)
        self.release(before)

    def on_commit(self, took_ns: int) -> None:
        """Record how long a batch has taken to get its votes."""
        self._commit_ns += (min(took_ns, MAX_GATHER_NS) - self._commit_ns) // (4 if self._commit_ns else 1)

    @property
    def stuck_ns(self) -> int:
        """The time after which an unavailable key, or a batch that holds locks, is stuck."""
        return max(MIN_STUCK_NS, PATIENCE_COMMITS * self._commit_ns) + self._context.timeout_extension.ns

    def is_stuck(self, queued: QueuedTxn) -> bool:
        """Return whether a transaction waits for a stuck key."""
        return not self._stuck.isdisjoint(queued.keys)

    def pop_if(self, condition: Callable[[QueuedTxn], bool]) -> list[QueuedTxn]:
        """Remove and return the transactions that meet a condition, without reserving their keys."""
        found = dict.fromkeys(filter(condition, self.waiting))
        if found:
            self.is_changed = True
            self.waiting = [queued for queued in self.waiting if queued not in found]
        if not self.waiting:
            self.deadline_ns, self._unavailable_ns, self._stuck = NEVER, {}, set()
        return list(found)

    def pop_ready(self) -> list[ReadyBatch]:
        """Remove and return the transactions that can start now, and reserve their keys."""
        if not self.waiting:
            return []
        now_ns, claims = self._context.now_ns, self._claims
        if not self.is_changed and now_ns < self.deadline_ns:
            return []
        self.deadline_ns, self.is_changed = now_ns + POLL_INTERVAL_NS, False
        self.waiting.sort(key=_place)
        scanned = self._head_of_queue()
        wanted = set[bytes]().union(*[queued.keys for queued in scanned])
        reserved = self._reserved_keys.keys() & wanted
        foreign = set[bytes]().union(*[table.locked(wanted) for table in self._lock_tables()]) - reserved
        contended = foreign | claims.claimed_before(NEVER, wanted)
        self._form_round(scanned, reserved | contended)
        claimed, claimed_first = self._claimed_before(scanned, contended)
        stuck = self._stuck = self._find_stuck(reserved | foreign | claimed_first)
        has_rivals = bool(contended) or any(queued.txn.conflicts for queued in scanned)
        for queued in scanned:
            if queued.txn.is_in_round and (has_rivals or queued.txn in claims):
                claims.claim(queued.txn, stuck.intersection(queued.keys) or queued.keys)
        selection = _Selection(reserved | foreign)
        for companions in _companions([queued for queued in scanned if stuck.isdisjoint(queued.keys)]):
            self._select(companions, claimed.get(companions[0].txn.timestamp, set()), selection)
        started = {queued: None for batch in selection.batches.values() for queued in batch.members}
        for queued in started:
            self._reserved_keys.update(queued.keys)
            claims.close_round(queued.txn)
        for key in self._unavailable_ns.keys() & selection.batch_of.keys():
            del self._unavailable_ns[key]
        self.pop_if(started.__contains__)
        self.is_changed = len(started) >= MAX_BATCH_TXNS  # More may be free than a batch takes.
        return list(selection.batches.values())

    def _head_of_queue(self) -> list[QueuedTxn]:
        """Return the transactions to examine. Those that need a stuck key leave room for the others."""
        head, rest = self.waiting[:MAX_SCANNED_TXNS], self.waiting[MAX_SCANNED_TXNS:]
        if not (rest and self._stuck):
            return head
        room = sum(not self._stuck.isdisjoint(queued.keys) for queued in head)
        return [*head, *islice((queued for queued in rest if self._stuck.isdisjoint(queued.keys)), room)]

    def _find_stuck(self, unavailable: set[bytes]) -> set[bytes]:
        """Record which of the wanted keys are unavailable, and return the stuck ones."""
        now_ns, before = self._context.now_ns, self._unavailable_ns
        self._unavailable_ns = dict.fromkeys(unavailable - before.keys(), now_ns)
        self._unavailable_ns.update({key: before[key] for key in unavailable & before.keys()})
        limit_ns = now_ns - self.stuck_ns
        return {key for key, since_ns in self._unavailable_ns.items() if since_ns <= limit_ns}

    def _form_round(self, scanned: list[QueuedTxn], unavailable: set[bytes]) -> None:
        """Add the transactions that have to wait to the next round."""
        awaited = unavailable.union(*[queued.keys for queued in scanned if queued.txn.is_in_round])
        for queued in scanned:
            if not queued.txn.is_in_round and (queued.txn.conflicts or not awaited.isdisjoint(queued.keys)):
                self._claims.join_round(queued.txn)
                if isinstance(queued.work, CommitPlan):
                    queued.batch_key = queued.work.batch_key()

    def _claimed_before(
        self, scanned: list[QueuedTxn], contended: set[bytes]
    ) -> tuple[dict[int, set[bytes]], set[bytes]]:
        """Return the keys on which a peer goes before each round, by timestamp, and those on which a peer
        goes before all rounds.
        """
        rounds: dict[int, set[bytes]] = {}
        for queued in scanned if contended else ():
            rounds.setdefault(queued.txn.timestamp, set()).update(queued.keys)
        claimed = {at: self._claims.claimed_before(at, keys & contended) for at, keys in rounds.items()}
        next_here = set[bytes]().union(*[keys - claimed[at] for at, keys in rounds.items()])
        return claimed, contended - next_here

    def _select(self, companions: list[QueuedTxn], claimed: set[bytes], selection: _Selection) -> None:
        """Start those of a round's companions that are free, unless they should wait for the others."""
        now_ns, left = self._context.now_ns, []
        is_gathering = len(companions) > 1 and self._gather(companions, claimed, selection)
        for queued in companions:
            if is_gathering or queued.not_before_ns > now_ns or not selection.is_free(queued, claimed):
                left.append(queued)
            elif queued.yields():
                queued.not_before_ns = now_ns + MILLISECOND_NS
                left.append(queued)
            elif not selection.start(queued):
                left.append(queued)
        for queued in left:
            selection.unavailable.update(queued.keys)
            if queued.not_before_ns > now_ns:
                self.deadline_ns = min(self.deadline_ns, queued.not_before_ns)

    def _gather(self, companions: list[QueuedTxn], claimed: set[bytes], selection: _Selection) -> bool:
        """Note which companions could start, and return True if none should yet. The shards unlock one by
        one, and a batch that took the first free keys would leave the others to a further commit.
        """
        now_ns = self._context.now_ns
        free = []
        for queued in companions:
            if queued.not_before_ns <= now_ns and selection.is_free(queued, claimed):
                queued.free_ns = min(queued.free_ns, now_ns)
                free.append(queued)
            else:
                queued.free_ns = NEVER
        if len(free) >= GATHERED_SHARE * len(companions) or companions[0].batch_key in selection.batches:
            return False
        patience_ns = min(max(MIN_GATHER_NS, PATIENCE_COMMITS * self._commit_ns), MAX_GATHER_NS)
        return all(now_ns - queued.free_ns < patience_ns for queued in free)


def _place(queued: QueuedTxn) -> tuple[int, int]:
    """Order the queue. In a round, those that need the most quorums go first, and others join them."""
    return queued.txn.timestamp, -len(queued.batch_key.quorums) if queued.batch_key else 0


def _companions(queue: list[QueuedTxn]) -> list[list[QueuedTxn]]:
    """Divide transactions into those that have the same round and batch key, in the order of the queue."""
    if not any(map(_is_in_round, queue)):
        return [[queued] for queued in queue]
    found: dict[Hashable, list[QueuedTxn]] = {}
    for queued in sorted(queue, key=_place):
        found.setdefault((queued.txn.timestamp, queued.batch_key or queued), []).append(queued)
    return list(found.values())
