"""A queue that serializes one node's transactions on the same keys, which would otherwise abort
each other.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Sequence

import msgspec

from comity.node.runtime.config import MILLISECOND_NS
from comity.replica import NEVER
from comity.store.txn_table import TxnTable

LOOK_NS = 10 * MILLISECOND_NS
LOOKED_AT = 1000
"""The maximum number of waiting transactions that one call of `pop_ready` examines."""
REST_NS = 4 * MILLISECOND_NS
"""How long this node leaves contended keys alone, so that other coordinators can lock them."""
TOGETHER = 256
"""The maximum number of transactions with the same batch key that are released together."""


class QueuedTxn(msgspec.Struct, eq=False):
    """A transaction that waits for its keys.

    `since_ns` is the arrival time of the client's request, and `not_before_ns` the end of its backoff after a
    conflict. Transactions with the same `batch_key` need not wait for each other; None means unbatched.
    """

    keys: Collection[bytes]
    since_ns: int
    begin: Callable[[], None]
    give_up: Callable[[], None]
    not_before_ns: int = 0
    company: Hashable = None


class TxnWaitQueue:
    """A queue that releases transactions in arrival order per key, once their keys are free.

    `lock_tables` returns the lock tables of the local replicas; locks in other groups are not visible here.
    """

    def __init__(self, ledgers: Callable[[], Sequence[TxnTable]]) -> None:
        self.waiting: list[QueuedTxn] = []
        self.due_ns = NEVER
        """When to call `pop_ready` again, even if no key is released before then."""
        self._busy: Counter[bytes] = Counter()
        self._left: dict[bytes, int] = {}
        """The keys that are yielded to other coordinators, each with the time when that ends."""
        self._ledgers = ledgers

    def wait(self, turn: QueuedTxn) -> None:
        """Add a transaction, keeping the queue sorted by arrival time."""
        self.waiting.append(turn)
        if len(self.waiting) > 1 and self.waiting[-2].since_ns > turn.since_ns:
            self.waiting.sort(key=lambda each: each.since_ns)

    def end(self, keys: Collection[bytes]) -> None:
        """Release keys that were reserved for a transaction."""
        busy = self._busy
        for key in keys:
            busy[key] -= 1
            if busy[key] <= 0:
                del busy[key]

    def leave(self, keys: Collection[bytes], now_ns: int) -> None:
        """Leave keys alone for a moment, because other coordinators have been blocked on them."""
        self._left.update(dict.fromkeys(keys, now_ns + REST_NS))

    def exchange(self, before: Collection[bytes], keys: Collection[bytes]) -> None:
        """Replace a transaction's reservation of the keys `before` with a reservation of `keys`."""
        self._busy.update(keys)
        self.end(before)

    def late(self, limit_ns: int) -> list[QueuedTxn]:
        """Remove and return the transactions that arrived at or before `limit_ns`."""
        late = [turn for turn in self.waiting if turn.since_ns <= limit_ns]
        self.waiting = [turn for turn in self.waiting if turn.since_ns > limit_ns]
        if not self.waiting:
            self.due_ns = NEVER
        return late

    def next(self, now_ns: int) -> list[QueuedTxn]:
        """Remove and return the transactions that can start now, and reserve their keys."""
        if not self.waiting:
            self.due_ns = NEVER
            return []
        found: list[QueuedTxn] = []
        left: list[QueuedTxn] = []
        before: set[bytes] = set()
        whose: dict[bytes, Hashable] = {}
        counts: Counter[Hashable] = Counter()
        busy, ledgers = self._busy, self._ledgers()
        if self._left:
            self._left = {key: until_ns for key, until_ns in self._left.items() if until_ns > now_ns}
        for turn in self.waiting[:LOOKED_AT]:
            company = turn.company
            if (
                turn.not_before_ns > now_ns
                or counts[company] == TOGETHER
                or not before.isdisjoint(turn.keys)
                or any(key in self._left for key in turn.keys)
                or any(key in busy and (company is None or whose.get(key) != company) for key in turn.keys)
                or any(ledger.blocks(turn.keys, writes=True) for ledger in ledgers)
            ):
                left.append(turn)
                before.update(turn.keys)
                continue
            found.append(turn)
            busy.update(turn.keys)
            if company is not None:
                counts[company] += 1
                whose.update(dict.fromkeys(turn.keys, company))
        self.waiting = left + self.waiting[LOOKED_AT:]
        later = [turn.not_before_ns for turn in left if turn.not_before_ns > now_ns]
        later += self._left.values()
        self.due_ns = min([*later, now_ns + LOOK_NS]) if left else NEVER
        return found
