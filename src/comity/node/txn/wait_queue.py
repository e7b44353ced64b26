"""Transactions of one node that want the same keys take turns: they would only refuse one another."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Sequence

import msgspec

from comity.node.runtime.config import MILLISECOND_NS
from comity.replica import NEVER
from comity.store.txn_table import TxnTable

LOOK_NS = 10 * MILLISECOND_NS
LOOKED_AT = 1000
"""So many of them at once: each time that keys are unlocked."""
REST_NS = 4 * MILLISECOND_NS
"""Where other nodes want the same keys they have so long to take them."""
TOGETHER = 256
"""So many of one company at most."""


class QueuedTxn(msgspec.Struct, eq=False):
    """One that waits.

    since_ns: when its client asked. not_before_ns: it has just met another node's. company: those that have
    the same need not wait for one another; None where it is by itself.
    """

    keys: Collection[bytes]
    since_ns: int
    begin: Callable[[], None]
    give_up: Callable[[], None]
    not_before_ns: int = 0
    company: Hashable = None


class TxnWaitQueue:
    """Who came first goes first, unless its keys are locked. ledgers: where that is written, as far as this
    node knows."""

    def __init__(self, ledgers: Callable[[], Sequence[TxnTable]]) -> None:
        self.waiting: list[QueuedTxn] = []
        self.due_ns = NEVER
        """When somebody's turn may have come, if nobody has unlocked anything before."""
        self._busy: Counter[bytes] = Counter()
        self._left: dict[bytes, int] = {}
        """Keys that are left to others for a moment, and until when."""
        self._ledgers = ledgers

    def wait(self, turn: QueuedTxn) -> None:
        """Have its turn come."""
        self.waiting.append(turn)
        if len(self.waiting) > 1 and self.waiting[-2].since_ns > turn.since_ns:
            self.waiting.sort(key=lambda each: each.since_ns)

    def end(self, keys: Collection[bytes]) -> None:
        """These are not locked any more by one that had its turn."""
        busy = self._busy
        for key in keys:
            busy[key] -= 1
            if busy[key] <= 0:
                del busy[key]

    def leave(self, keys: Collection[bytes], now_ns: int) -> None:
        """Other nodes have met locks on these: they go next."""
        self._left.update(dict.fromkeys(keys, now_ns + REST_NS))

    def exchange(self, before: Collection[bytes], keys: Collection[bytes]) -> None:
        """Who has the turn for some keys needs it for others."""
        self._busy.update(keys)
        self.end(before)

    def late(self, limit_ns: int) -> list[QueuedTxn]:
        """Those whose clients have asked by then: they wait no more."""
        late = [turn for turn in self.waiting if turn.since_ns <= limit_ns]
        self.waiting = [turn for turn in self.waiting if turn.since_ns > limit_ns]
        if not self.waiting:
            self.due_ns = NEVER
        return late

    def next(self, now_ns: int) -> list[QueuedTxn]:
        """Those whose turn it is."""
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
