"""A queue that serializes one node's transactions on the same keys, which would otherwise abort
each other.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Sequence

import msgspec

from comity.replica import NEVER
from comity.store.state.txn_table import TxnTable
from comity.units import MILLISECOND_NS

POLL_INTERVAL_NS = 10 * MILLISECOND_NS
"""The longest time between two checks of the waiting transactions."""
MAX_SCANNED_TXNS = 1000
"""The maximum number of waiting transactions that one call of `pop_ready` examines."""
YIELD_NS = 4 * MILLISECOND_NS
"""How long this node's transactions are held back from contended keys, so that other coordinators can lock
them.
"""
MAX_BATCH_TXNS = 256
"""The maximum number of transactions that leave the queue together to be committed as one batch."""


class QueuedTxn(msgspec.Struct, eq=False):
    """A transaction that waits for its keys, ordered by its timestamp (see `claims`).

    `not_before_ns` is the end of its backoff after a conflict. Transactions with the same `batch_key` need
    not wait for each other; None means unbatched.
    """

    keys: Collection[bytes]
    arrived_ns: int
    begin: Callable[[], None]
    on_timeout: Callable[[], None]
    not_before_ns: int = 0
    batch_key: Hashable = None
    timestamp: int = 0
    claimed_earlier: Callable[[], Collection[bytes]] = tuple
    """Returns those of the keys on which another node goes first."""
    on_locked: Callable[[], None] = lambda: None
    """Called when it is first in line here, but another node's transaction has locked one of the keys."""
    yields: Callable[[], bool] = bool
    """Returns whether it prefers to wait a moment longer, although it could start."""


class TxnWaitQueue:
    """A queue that releases transactions in arrival order per key, once their keys are free.

    `lock_tables` returns the lock tables of the local replicas; locks in other groups are not visible here.
    """

    def __init__(self, lock_tables: Callable[[], Sequence[TxnTable]]) -> None:
        self.waiting: list[QueuedTxn] = []
        self.deadline_ns = NEVER
        """When to call `pop_ready` again, even if no key is released before then."""
        self._reserved_keys: Counter[bytes] = Counter()
        """For each key, the number of transactions that have left the queue and not yet released it."""
        self._yielded_until_ns: dict[bytes, int] = {}
        """The keys that this node's transactions must leave alone so that other coordinators can lock them,
        each with the time when that ends.
        """
        self._lock_tables = lock_tables

    def add(self, txn: QueuedTxn) -> None:
        """Add a transaction, keeping the queue sorted by timestamp."""
        self.waiting.append(txn)
        if len(self.waiting) > 1 and self.waiting[-2].timestamp > txn.timestamp:
            self.waiting.sort(key=lambda each: each.timestamp)

    def release(self, keys: Collection[bytes]) -> None:
        """Release keys that were reserved for a transaction."""
        reserved = self._reserved_keys
        for key in keys:
            reserved[key] -= 1
            if reserved[key] <= 0:
                del reserved[key]

    def yield_keys(self, keys: Collection[bytes], now_ns: int) -> None:
        """Hold back this node's transactions on `keys` for `YIELD_NS`, so that blocked coordinators on other
        nodes get a turn.
        """
        self._yielded_until_ns.update(dict.fromkeys(keys, now_ns + YIELD_NS))

    def replace_reservation(self, before: Collection[bytes], keys: Collection[bytes]) -> None:
        """Replace a transaction's reservation of the keys `before` with a reservation of `keys`."""
        self._reserved_keys.update(keys)
        self.release(before)

    def pop_expired(self, limit_ns: int) -> list[QueuedTxn]:
        """Remove and return the transactions that arrived at or before `limit_ns`."""
        late = [txn for txn in self.waiting if txn.arrived_ns <= limit_ns]
        self.waiting = [txn for txn in self.waiting if txn.arrived_ns > limit_ns]
        if not self.waiting:
            self.deadline_ns = NEVER
        return late

    def pop_ready(self, now_ns: int) -> list[QueuedTxn]:
        """Remove and return the transactions that can start now, and reserve their keys."""
        if not self.waiting:
            self.deadline_ns = NEVER
            return []
        ready: list[QueuedTxn] = []
        still_waiting: list[QueuedTxn] = []
        before: set[bytes] = set()
        batch_key_of: dict[bytes, Hashable] = {}
        counts: Counter[Hashable] = Counter()
        reserved, scanned = self._reserved_keys, self.waiting[:MAX_SCANNED_TXNS]
        all_keys = [key for txn in scanned for key in txn.keys]
        lock_tables = [table for table in self._lock_tables() if table.blocks(all_keys, writes=True)]
        if self._yielded_until_ns:
            self._yielded_until_ns = {
                key: until_ns for key, until_ns in self._yielded_until_ns.items() if until_ns > now_ns
            }
        for txn in scanned:
            batch_key = txn.batch_key
            # Joining a batch that has the keys anyway delays no other node.
            waits = (
                any(batch_key is None or key not in batch_key_of for key in txn.claimed_earlier())
                or txn.not_before_ns > now_ns
                or counts[batch_key] == MAX_BATCH_TXNS
                or not before.isdisjoint(txn.keys)
                or not self._yielded_until_ns.keys().isdisjoint(txn.keys)
                or any(
                    batch_key is None or batch_key_of.get(key) != batch_key
                    for key in reserved.keys() & txn.keys
                )
            )
            if not waits and any(lock_table.blocks(txn.keys, writes=True) for lock_table in lock_tables):
                waits = True
                txn.on_locked()
            elif not waits and txn.yields():
                waits, txn.not_before_ns = True, now_ns + MILLISECOND_NS
            if waits:
                still_waiting.append(txn)
                before.update(txn.keys)
                continue
            ready.append(txn)
            reserved.update(txn.keys)
            if batch_key is not None:
                counts[batch_key] += 1
                batch_key_of.update(dict.fromkeys(txn.keys, batch_key))
        self.waiting = still_waiting + self.waiting[MAX_SCANNED_TXNS:]
        later = [txn.not_before_ns for txn in still_waiting if txn.not_before_ns > now_ns]
        later += self._yielded_until_ns.values()
        self.deadline_ns = min([*later, now_ns + POLL_INTERVAL_NS]) if still_waiting else NEVER
        return ready
