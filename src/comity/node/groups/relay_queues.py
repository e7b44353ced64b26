"""Decides when pooled commands leave, so that a busy node sends few and large requests.

Like a replica, a busy node has one batch in flight for each set of replicas, and collects the next one
meanwhile. Reads do not wait for writes. This only delays commands, so no guarantee depends on it.
"""

from __future__ import annotations

from collections.abc import Callable

from comity.node.groups.log.linger import Backoff, BatchLinger
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import Timer, TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

MIN_BUSY_COMMANDS = 4
"""Fewer commands in flight hold back no others, because the node then has time to spare."""
MAX_HOLD_NS = 50 * MILLISECOND_NS
"""A batch that takes longer is waiting for a distant or stalled shard, and stops holding back others."""


Sender = Callable[["RelayQueue"], None]


class RelayQueue:
    """The proxies that have reads, or writes, for one set of replicas."""

    def __init__(self, context: NodeContext, timer: Timer) -> None:
        self._context, self._timer = context, timer
        self._senders: dict[int, Sender] = {}
        """What sends the waiting commands of each proxy, by scheduling key."""
        self._waiting_commands = 0
        self._inflight: dict[object, int] = {}
        """The number of commands in each request that later commands may have to wait for."""
        self._sent_commands = self._sent_ns = 0
        self._linger, self._backoff = BatchLinger(), Backoff()
        self.until_ns = NEVER
        """The latest time at which the waiting commands leave, or `NEVER` if they need not wait."""

    def add(self, key: int, count: int, send: Sender) -> None:
        """Count commands of a proxy. The proxy runs when they may leave, and must then call `flush`."""
        self._senders[key] = send
        self._waiting_commands += count
        if self.until_ns == NEVER:
            self._context.dirty_groups[key] = None
        elif not (self._inflight or self._linger.is_lingering(self._waiting_commands)):
            self._open()

    def flush(self) -> None:
        """Send the commands of all proxies, unless they must wait."""
        if self.until_ns != NEVER:
            return
        senders, self._senders = self._senders, {}
        self._linger.tick(self._context.now_ns, self._waiting_commands)
        self._linger.until_ns, self._waiting_commands = NEVER, 0
        for send in senders.values():
            send(self)
        if (count := sum(self._inflight.values())) < MIN_BUSY_COMMANDS:
            return
        if self._backoff.skips():
            self._inflight.clear()
        else:
            self._sent_commands, self._sent_ns = count, self._context.now_ns
            self._hold(self._sent_ns + MAX_HOLD_NS)

    def on_sent(self, request: object, count: int) -> None:
        """Record that a request with `count` commands is in flight."""
        self._inflight[request] = count

    def on_answered(self, request: object) -> None:
        """Record the end of a request. After the last one, wait briefly for the answered clients."""
        if self._inflight.pop(request, 0) and not self._inflight and self.until_ns != NEVER:
            self._backoff.on_success()
            now_ns, waiting = self._context.now_ns, self._waiting_commands
            self._linger.on_answered(now_ns, self._sent_ns, self._sent_commands, waiting)
            if self._linger.is_lingering(waiting):
                self._hold(self._linger.until_ns)
            else:
                self._open()

    def on_timeout(self) -> None:
        """End the wait at `until_ns`."""
        if self._inflight:
            self._inflight.clear()
            self._backoff.on_timeout()
        self._open()

    def _hold(self, until_ns: int) -> None:
        self.until_ns = until_ns
        self._timer.advance(until_ns)

    def _open(self) -> None:
        self.until_ns = NEVER
        self._context.dirty_groups.update(dict.fromkeys(self._senders))


class RelayQueues:
    """The queues of one node."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._timer = context.timers.register(TimerId.RELAY_QUEUES, self._on_timer)
        self._queues: dict[tuple[int, frozenset[int]], RelayQueue] = {}

    def of(self, mode: int, nodes: tuple[int, ...]) -> RelayQueue:
        """Return the queue for the reads (`READ`) or writes (`LOG`) of the shards on these nodes."""
        name = mode, frozenset(nodes)
        if name not in self._queues:
            self._queues[name] = RelayQueue(self._context, self._timer)
        return self._queues[name]

    def _on_timer(self) -> None:
        self._timer.set(NEVER)
        for queue in self._queues.values():
            if queue.until_ns <= self._context.now_ns:
                queue.on_timeout()
            self._timer.advance(queue.until_ns)
