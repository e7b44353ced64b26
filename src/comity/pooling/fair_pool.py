"""A bounded pool whose waiting callers are served in FIFO order.

A released item goes straight to the longest-waiting caller. If it were made idle and that caller merely
woken, a newcomer could take it first.
"""

import threading
import time
from abc import ABC, abstractmethod
from collections import OrderedDict
from collections.abc import Callable

from comity.pooling.waiters import Waiter


class FairPool[Item, Key](ABC):
    """At most `max_connections` items, each of which stands for one connection.

    `make` creates an item under the lock, so it must not open the connection. Items are hashed by identity.
    A subclass acquires an item with `_take`, or else with `_enqueue` under the same lock and then `_wait`.
    """

    def __init__(
        self,
        max_connections: int,
        make: Callable[[Key], Item],
        waiter_class: type[Waiter],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.max_connections = max_connections
        self.free: list[Item] = []
        """The idle items, in the order of their release. It is empty while a caller waits."""
        self.in_use: set[Item] = set()
        """The items that callers hold, or that were handed to a waiter."""
        self._make, self._waiter_class, self._clock = make, waiter_class, clock
        # Reentrant, because the garbage collector can run code that releases an item at any time.
        self._lock = threading.RLock()
        self._waiting: OrderedDict[Waiter, None] = OrderedDict()
        self._item_by_waiter: dict[Waiter, Item] = {}
        self._longest_wait_s = 0.0

    @property
    def gauges(self) -> dict[str, float]:
        """The pool's usage statistics. `open` counts all of its items, even those without a socket."""
        with self._lock:
            return {
                "open": len(self.free) + len(self.in_use),
                "free": len(self.free),
                "in_use": len(self.in_use),
                "waiting": len(self._waiting),
                "longest_wait_s": self._longest_wait_s,
            }

    @abstractmethod
    def release(self, item: Item) -> None:
        """Hand an item to the longest-waiting caller, or make it idle."""

    def _take(self, preferred: int, key: Key) -> Item | None:
        """Take the idle item at the index `preferred`. For -1, take a new one for `key`, or else the longest
        idle one. Return None if all are in use. The caller holds the lock.
        """
        free = self.free
        if preferred >= 0:
            item = free.pop(preferred)
        elif len(free) + len(self.in_use) < self.max_connections:
            item = self._make(key)
        elif free:
            item = free.pop(0)
        else:
            return None
        self.in_use.add(item)
        return item

    def _put_back(self, item: Item) -> bool:
        """Release an item, and return whether it has become idle. The caller holds the lock."""
        if self._waiting:
            waiter, _ = self._waiting.popitem(last=False)
            self._item_by_waiter[waiter] = item
            waiter.wake()
            return False
        self.in_use.remove(item)
        self.free.append(item)
        return True

    def _enqueue(self) -> Waiter:
        """Join the end of the queue. The caller holds the lock."""
        waiter = self._waiter_class()
        self._waiting[waiter] = None
        return waiter

    def _dismiss_waiters(self) -> None:
        """End every wait without an item. The caller holds the lock."""
        while self._waiting:
            self._waiting.popitem(last=False)[0].wake()

    async def _wait(self, waiter: Waiter, within_s: float) -> Item | None:
        """Return the item that is handed to `waiter` in time, if any. An interrupted wait passes it on."""
        began_s = self._clock()
        try:
            await waiter.wait(within_s)
        except BaseException:
            if (unwanted := self._dequeue(waiter, began_s)) is not None:
                self.release(unwanted)
            raise
        return self._dequeue(waiter, began_s)

    def _dequeue(self, waiter: Waiter, began_s: float) -> Item | None:
        with self._lock:
            self._longest_wait_s = max(self._longest_wait_s, self._clock() - began_s)
            self._waiting.pop(waiter, None)
            return self._item_by_waiter.pop(waiter, None)
