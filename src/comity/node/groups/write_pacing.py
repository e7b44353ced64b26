"""Slows a node's writers to the rate that the storage of their replicas can take.

A node whose flushes or compactions fall behind derives a rate from that, and announces it to its peers. Each
node then spaces out the batches of its own clients, before they enter a log. Committed entries are still
applied at once, so reads do not wait. Pausing the apply step instead would stop reads too; it remains as the
last bound on memory and on level 0.

Nodes do not divide a rate among themselves. If they write too much together, the backlog grows a little, and
lowers the rate. Slow storage counts as progress for the deadlines of requests, but hung storage does not.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol

from comity.node.groups.local import ByzantineReplicaBase, LocalReplica, LogReplicaBase, Replica
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.write_rate import KIND_WRITE_RATE, WriteRate
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.store.engines import Tables
from comity.units import MIB, MILLISECOND_NS, SECOND_NS

MAX_RATE, MIN_RATE = 256 * MIB, MIB // 16
"""The bytes per second at a `Tables.pressure` of 0 and 1. Between them, the rate falls exponentially."""
MIN_FOLLOWER_RATE = MIB
"""A follower that cannot take this much falls behind, because the others can do without it."""
RECOVERY_NS = 48 * SECOND_NS
"""The time in which the rate may rise from its minimum to its maximum. A compaction frees many files at once,
and writers at full speed would replace them long before the next one ends.
"""
SLOW_FLUSH_NS = SECOND_NS
"""While flushes take this long, writers must make the remaining memory last for two more of them."""
MAX_PAUSE_NS = SECOND_NS
"""The longest pause after one batch, however large it is."""
BURST_NS = 20 * MILLISECOND_NS
"""For how long writers may save up their rate."""
URGENT_BURST_NS = 200 * MILLISECOND_NS
"""How far urgent batches may run ahead of their rate."""
UPDATE_NS, NOTICE_NS = 100 * MILLISECOND_NS, SECOND_NS
"""How often a rate is computed and announced, and for how long a notice or a report of a stall holds."""
FAR_BEHIND_NS, CATCH_UP_NS = 5 * SECOND_NS, 30 * SECOND_NS
"""A node that applies an entry this late, or receives a snapshot, counts as far behind for the second time.
Its backlog comes from catching up, so as a follower it does not slow the writers at other nodes.
"""


class Flushes(Protocol):
    """The part of `StorageJobs` on which the rate depends."""

    @property
    def can_write(self) -> bool:
        """Whether no job waits for a retry."""

    @property
    def disk_is_behind(self) -> bool:
        """Whether work waits for the disk."""

    def room_bytes(self) -> int:
        """Estimate how many more bytes of writes can be applied before the flush in progress must end."""


@dataclass(slots=True)
class _Limit:
    """The bytes per second that one node's storage takes from this node."""

    rate: int = 0
    expires_ns: int = 0
    is_far_behind: bool = False
    free_ns: int = 0
    """When the batches that have their turns will be paid for."""


class WritePacer:
    """Gives each batch of writes its turn. It has no timer and sends nothing while all storage keeps pace."""

    def __init__(self, context: NodeContext, flushes: Flushes, replicas: Mapping[int, Replica]) -> None:
        self._context, self._flushes, self._replicas = context, flushes, replicas
        self.tables: Tables | None = None
        """The engine's files. A node without any never limits writes for its own sake."""
        self.is_active = False
        """Whether writes must pass `try_admit`."""
        self.awaits_compaction = False
        """Whether compactions are behind. Any thread may read this."""
        self._limits: dict[int, _Limit] = {}
        self._turns: dict[int, tuple[int, int]] = {}
        """By group, when its next batch may leave, and when that batch arrived."""
        self._urgent_free_ns = 0
        self._urgent_groups: set[int] = set()
        """The scheduling keys of the groups whose urgent batches wait."""
        self._pressure = 0.0
        self._flush_began_ns, self._recent_flush_ns = NEVER, 0
        self._updated_ns = self._update_due_ns = 0
        self._behind_until_ns = self._stuck_until_ns = self._hung_until_ns = 0
        self._timer = context.timers.register(TimerId.WRITE_PACING, self._on_timer)

    def try_admit(self, group: LocalReplica, size: int, arrived_ns: int) -> bool:
        """Return whether a group may send its next batch now. If not, the group is woken in its turn."""
        if group.is_external:
            return True
        now_ns = self._context.now_ns
        turn_ns = self._turns.pop(group.number)[0] if group.number in self._turns else self._book(group, size)
        if turn_ns <= now_ns:
            return True
        self._turns[group.number] = turn_ns, arrived_ns
        self._timer.advance(turn_ns)
        return False

    def try_overtake(self, group: LocalReplica, size: int) -> bool:
        """Return whether an urgent batch may leave before the turns of the others. Such batches have the
        lowest rate to themselves. If not, the group is woken at the next update.
        """
        now_ns = self._context.now_ns
        if self._urgent_free_ns > now_ns + URGENT_BURST_NS:
            self._urgent_groups.add(group.key)
            return False
        rate = min((limit.rate for limit in self._limits.values()), default=MAX_RATE)
        self._urgent_free_ns = max(self._urgent_free_ns, now_ns) + min(size * SECOND_NS // rate, MAX_PAUSE_NS)
        return True

    def _book(self, group: LocalReplica, size: int) -> int:
        """Charge a batch to the limit of each replica, and return the time at which it may leave."""
        context, turn_ns = self._context, 0
        for node, limit in self._limits.items():
            is_needed = node in (context.node, group.leader)
            if node == context.node or (_obeys(group, node) and (is_needed or not limit.is_far_behind)):
                rate = limit.rate if is_needed else max(limit.rate, MIN_FOLLOWER_RATE)
                start_ns = max(limit.free_ns, context.now_ns - BURST_NS)
                limit.free_ns = start_ns + min(size * SECOND_NS // rate, MAX_PAUSE_NS)
                turn_ns = max(turn_ns, start_ns)
        return turn_ns

    # -- events

    def attach_tables(self, tables: Tables) -> None:
        """Start watching the engine's files."""
        self.tables = tables

    def on_flush_begin(self) -> None:
        """Start timing a flush."""
        if self.tables is not None:
            self._flush_began_ns = now_ns = self._context.now_ns
            self._timer.advance(now_ns + SLOW_FLUSH_NS)
            if self._recent_flush_ns >= SLOW_FLUSH_NS:
                self._update_now()

    def on_flush_end(self) -> None:
        """Update the rate, because level 0 may have grown."""
        if self._flush_began_ns != NEVER:
            took_ns, self._flush_began_ns = self._context.now_ns - self._flush_began_ns, NEVER
            # A small flush is quick on a slow disk too, so a large one is not forgotten at once.
            self._recent_flush_ns = max(took_ns, self._recent_flush_ns // 2)
            self._update_now()

    def _update_now(self) -> None:
        self._update_due_ns = self._context.now_ns
        self._timer.advance(self._update_due_ns)

    def on_late_entry(self, late_ns: int) -> None:
        """Record that an entry was applied this long after its proposal."""
        if late_ns >= FAR_BEHIND_NS:
            self.on_far_behind()

    def on_far_behind(self) -> None:
        """Record that a replica of this node is catching up."""
        self._behind_until_ns = self._context.now_ns + CATCH_UP_NS

    def on_no_progress(self, is_hung: bool) -> None:
        """Let requests time out, because the engine has stopped. If it `is_hung`, also stop slowing them: the
        node withdraws only once its backlog is full.
        """
        self._stuck_until_ns = self._context.now_ns + NOTICE_NS
        if is_hung:
            self._hung_until_ns = self._stuck_until_ns

    def on_notice(self, peer: int, number: int, notice: WriteRate) -> None:
        """Adopt the rate of a peer."""
        self._set_limit(peer, notice)
        self._timer.advance(self._context.now_ns + UPDATE_NS)

    def _set_limit(self, node: int, notice: WriteRate) -> None:
        limit = self._limits.setdefault(node, _Limit())
        limit.rate, limit.is_far_behind = notice.bytes_per_second, notice.is_far_behind
        limit.expires_ns, self.is_active = self._context.now_ns + NOTICE_NS, True

    # -- the timer

    def _on_timer(self) -> None:
        context, now_ns = self._context, self._context.now_ns
        if now_ns >= self._update_due_ns:
            self._update_due_ns = now_ns + UPDATE_NS
            self._update_own_rate()
            self._postpone_deadlines()
            for key in sorted(self._urgent_groups):
                context.wake(key)
            self._urgent_groups.clear()
        self._limits = {node: limit for node, limit in self._limits.items() if now_ns < limit.expires_ns}
        self.is_active = bool(self._limits)
        is_watching = self.is_active or self._pressure or self._flush_began_ns != NEVER
        due_ns = self._update_due_ns if is_watching else NEVER
        for number, (turn_ns, _) in list(self._turns.items()):
            if self.is_active and turn_ns > now_ns:
                due_ns = min(due_ns, turn_ns)
            elif (group := self._replicas.get(number)) is not None:
                context.wake(group.key)
        if not self.is_active:
            self._turns.clear()
        self._timer.set(due_ns)

    def _update_own_rate(self) -> None:
        context, now_ns = self._context, self._context.now_ns
        pressure = self.tables.pressure() if self.tables is not None and self._flushes.can_write else 0
        self.awaits_compaction = pressure > 0
        self._pressure = max(pressure, self._pressure - (now_ns - self._updated_ns) / RECOVERY_NS)
        self._updated_ns = now_ns
        rate = int(MAX_RATE * (MIN_RATE / MAX_RATE) ** self._pressure)
        if self._flush_began_ns != NEVER:
            flush_ns = max(self._recent_flush_ns, now_ns - self._flush_began_ns)
            if flush_ns >= SLOW_FLUSH_NS:
                rate = min(rate, max(MIN_RATE, self._flushes.room_bytes() * SECOND_NS // (2 * flush_ns)))
        if rate >= MAX_RATE or now_ns < self._hung_until_ns or not self._flushes.can_write:
            self._limits.pop(context.node, None)
            return
        if now_ns - self._flush_began_ns >= FAR_BEHIND_NS and self._flushes.disk_is_behind:
            self.on_far_behind()
        notice = WriteRate(rate, now_ns < self._behind_until_ns)
        self._set_limit(context.node, notice)
        for peer in sorted(context.connected_peers):
            context.send(peer, 0, KIND_WRITE_RATE, messages.encode(notice))

    def _postpone_deadlines(self) -> None:
        """Count waiting for a turn as progress, and also waiting for a flush that advances."""
        now_ns, flushes = self._context.now_ns, self._flushes
        for number, (turn_ns, arrived_ns) in self._turns.items():
            if turn_ns > now_ns and (group := self._replicas.get(number)) is not None:
                group.deadlines.on_progress(arrived_ns)
        is_advancing = self._flush_began_ns != NEVER and flushes.can_write and now_ns >= self._stuck_until_ns
        if is_advancing and flushes.disk_is_behind:
            for group in self._replicas.values():
                if group.keyed or group.committed_entries:
                    group.deadlines.on_progress(group.oldest_ns())


def _obeys(group: LocalReplica, peer: int) -> bool:
    """Return whether a peer has a full replica of a group, and is trusted to slow it."""
    if isinstance(group, LogReplicaBase):
        return group.core.members.votes(peer) and not isinstance(group, ByzantineReplicaBase)
    return group.view is not None and peer in group.view.nodes
