"""Holds back the writes of some shards for a moment, so that a search or a count can read them together.

No read is wrong without a hold, because each validates what it has seen. Reads at all nodes share a hold.
After it, the writers have the shards for at least as long as it has lasted, up to `MAX_REST_NS`.
"""

from collections.abc import Callable, Collection, Hashable
from typing import NamedTuple

from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.node.txn.lua.statuses import ScriptStatuses
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

FIRST_HOLD_NS, MAX_HOLD_NS = 250 * MILLISECOND_NS, 1000 * MILLISECOND_NS
"""The longest that a hold lasts. It doubles while holds run out, as they do on slow links."""
MAX_REST_NS = 250 * MILLISECOND_NS
MAX_WAIT_NS = 1000 * MILLISECOND_NS
"""After this time, reads wait no longer for other holds, which may cover only some of their shards."""


class _Request(NamedTuple):
    groups: Collection[int]
    since_ns: int
    patience: int


class WriteHolds:
    """The holds that this node's reads have asked for."""

    def __init__(self, context: NodeContext, statuses: ScriptStatuses) -> None:
        self._context, self._statuses = context, statuses
        self._waiting: dict[Hashable, _Request] = {}
        """The reads that want the next hold, oldest first."""
        self._holders: set[Hashable] = set()
        self._limit_ns, self._until_ns = FIRST_HOLD_NS, NEVER
        self._held_since_ns: dict[int, int] = {}
        """By group, for the holds of any node."""
        self._last_holds_ns: dict[int, tuple[int, int]] = {}
        """By group, the end and the length of the last one."""
        self._watchers: list[Callable[[], None]] = []
        self._timer = context.timers.register(TimerId.WRITE_HOLDS, self._on_timer)
        statuses.watch(self._on_status_changed)

    def watch(self, begun: Callable[[], None]) -> None:
        """Call `begun` whenever any node starts to hold back the writes of a group."""
        self._watchers.append(begun)

    def request(self, read: Hashable, groups: Collection[int], patience: int = 1) -> None:
        """Ask for a hold for a read that writes have disturbed, unless it has one. The writers first get
        `patience` times the length of the last hold.
        """
        if read not in self._holders and read not in self._waiting:
            self._waiting[read] = _Request(groups, self._context.now_ns, patience)
            self._timer.advance(self._context.now_ns)

    def release(self, read: Hashable) -> None:
        """Withdraw a read's request. A hold ends with the last read that it began with."""
        self._waiting.pop(read, None)
        if read in self._holders:
            self._holders.remove(read)
            if not self._holders:
                self._end_hold(FIRST_HOLD_NS)

    def _end_hold(self, next_limit_ns: int) -> None:
        self._holders, self._limit_ns, self._until_ns = set(), next_limit_ns, NEVER
        self._statuses.hold_for_reads(set())

    def _on_status_changed(self, number: int) -> None:
        now_ns = self._context.now_ns
        if number in self._context.script_rejections:
            if number not in self._held_since_ns:
                self._held_since_ns[number] = now_ns
                for begun in self._watchers:
                    begun()
        elif (since_ns := self._held_since_ns.pop(number, None)) is not None:
            self._last_holds_ns[number] = now_ns, max(now_ns - since_ns, MILLISECOND_NS)
        if self._waiting:
            self._timer.advance(now_ns)

    def _on_timer(self) -> None:
        now_ns = self._context.now_ns
        if now_ns >= self._until_ns:
            self._end_hold(min(2 * self._limit_ns, MAX_HOLD_NS))
        if self._holders or not self._waiting:
            self._timer.set(self._until_ns)
            return
        groups = {number for each in self._waiting.values() for number in each.groups}
        patience = min(each.patience for each in self._waiting.values())
        last = [self._last_holds_ns.get(number, (0, 0)) for number in groups]
        start_ns = max([end + min(patience * length, MAX_REST_NS) for end, length in last], default=0)
        asked_ns = next(iter(self._waiting.values())).since_ns
        if all(self._held_since_ns.get(number, 0) >= asked_ns for number in groups):
            start_ns = now_ns  # Otherwise a node that always asks first would end each hold too early.
        elif not groups.isdisjoint(self._held_since_ns):
            start_ns = NEVER
        start_ns = min(start_ns, asked_ns + MAX_WAIT_NS)
        if start_ns <= now_ns:
            self._holders, self._waiting = set(self._waiting), {}
            self._until_ns = start_ns = now_ns + self._limit_ns
            self._statuses.hold_for_reads(groups)
        self._timer.set(start_ns)
