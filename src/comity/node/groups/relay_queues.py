"""Decides when pooled commands leave, so that a busy node sends few and large requests.

Like a replica, a busy node has one batch in flight for each set of replicas, and collects the next one
meanwhile. Reads do not wait for writes. This only delays commands, so no guarantee depends on it.
"""

from collections.abc import Callable

from comity.formats.requests import SINGLE_BYTES
from comity.node.clients.command_info import READ
from comity.node.groups.answer_time import SLOW_FACTOR, AnswerTime
from comity.node.groups.batched_reads import BatchedRead
from comity.node.groups.log.linger import Backoff, BatchLinger
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.batched_read import BatchedReadReplies
from comity.node.runtime.timers import Timer, TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

MIN_BUSY_COMMANDS = 4
"""Fewer commands in flight hold back no others, because the node then has time to spare."""
MAX_HOLD_NS, MAX_SLOW_HOLD_NS = 50 * MILLISECOND_NS, 400 * MILLISECOND_NS
"""A batch that takes longer is waiting for a distant or stalled shard, and stops holding back others.
The second limit applies if most answers are late; see `AnswerTime`.
"""
MIN_BATCHED_GROUPS = 2
MAX_BATCHED_COMMANDS = 512
BATCHING_PAUSE_NS = 1000 * MILLISECOND_NS
"""How long a queue sends no batched read after one has failed."""
RELAYS_KEY = -2
"""The key in `NodeContext.dirty_groups` that asks for a call of `RelayQueues.run`."""


type Sender = Callable[[RelayQueue], bool]
"""Sends a proxy's waiting commands, and returns whether some have left outside a batched read."""


class RelayQueue:
    """The proxies that have reads, or writes, for one set of replicas."""

    def __init__(self, context: NodeContext, timer: Timer, has_reads: bool) -> None:
        self._context, self._timer = context, timer
        self._senders: dict[int, Sender] = {}
        """What sends the waiting commands of each proxy, by scheduling key."""
        self._waiting_commands = 0
        self.is_due = False
        """Whether `RelayQueues.run` makes the next call of `flush`, so that the proxies need not run."""
        self._inflight: dict[object, int] = {}
        """The number of commands in each request that later commands may have to wait for."""
        self._sent_commands = self._sent_ns = 0
        self.batched_read: BatchedRead | None = None
        """The batched read that `flush` is filling, or that is in flight. It is given up at `until_ns`."""
        self._next_batching_ns = 0 if has_reads else NEVER
        self._has_declined_reads = False
        """Whether the next batch has reads that a batched read has returned. They must not join another."""
        self._max_batched_commands = min(MAX_BATCHED_COMMANDS, context.bounds.frame_bytes // SINGLE_BYTES)
        self._answer_time = AnswerTime(context, MAX_HOLD_NS // SLOW_FACTOR)
        self.limit_ns = MAX_HOLD_NS
        """How long a batch holds back the next."""
        self._linger, self._backoff = BatchLinger(), Backoff()
        self.until_ns = NEVER
        """The latest time at which the waiting commands leave, or `NEVER` if they need not wait."""

    def add(self, key: int, count: int, send: Sender) -> None:
        """Count commands of a proxy. The proxy runs when they may leave, and must then call `flush`."""
        self._senders[key] = send
        self._waiting_commands += count
        if self.until_ns == NEVER:
            self._context.dirty_groups[RELAYS_KEY if self.is_due else key] = None
        elif not (self._inflight or self._linger.is_lingering(self._waiting_commands)):
            self._open()

    def flush(self) -> None:
        """Send the commands of all proxies, unless they must wait."""
        if self.until_ns != NEVER or not self._senders:
            return
        context, senders, self._senders = self._context, self._senders, {}
        if (
            len(senders) >= MIN_BATCHED_GROUPS
            and self._waiting_commands >= MIN_BUSY_COMMANDS
            and not self._has_declined_reads
            and self._may_batch_reads()
        ):
            self.batched_read = BatchedRead(self._max_batched_commands)
        self._linger.tick(context.now_ns, self._waiting_commands)
        self._linger.until_ns, self._waiting_commands = NEVER, 0
        for key, send in senders.items():
            if send(self) and self.is_due:
                context.dirty_groups[key] = None  # The proxy must set its timer.
        self.is_due = self._has_declined_reads = False
        if (batched_read := self.batched_read) and batched_read.parts:
            batched_read.send(context)
            self.on_sent(batched_read, self._max_batched_commands - batched_read.room)
        else:
            self.batched_read = None
            if sum(self._inflight.values()) < MIN_BUSY_COMMANDS:
                return
            if self._backoff.skips():
                self._inflight.clear()
                return
        self.limit_ns = self._answer_time.limit_ns(MAX_HOLD_NS, MAX_SLOW_HOLD_NS)
        self._sent_commands, self._sent_ns = sum(self._inflight.values()), context.now_ns
        self._hold(self._sent_ns + self.limit_ns)

    def _may_batch_reads(self) -> bool:
        """Return whether a batched read is likely to be answered in time."""
        return (
            self._context.now_ns >= self._next_batching_ns and 2 * self._answer_time.median_ns < self.limit_ns
        )

    def end_batched_read(self, answer: BatchedReadReplies | None) -> None:
        """Deliver the replies to the batched read in flight, and return its other reads to their pools."""
        batched_read, self.batched_read = self.batched_read, None
        assert batched_read is not None
        if not batched_read.finish(answer):
            self._has_declined_reads = True
            self._next_batching_ns = self._context.now_ns + BATCHING_PAUSE_NS
        if answer is not None:
            self.on_answered(batched_read, self._sent_ns)

    def on_sent(self, request: object, count: int) -> None:
        """Record that a request with `count` commands is in flight."""
        self._inflight[request] = count

    def on_answered(self, request: object, sent_ns: int) -> None:
        """Record the end of a request. After the last one, wait briefly for the answered clients."""
        self._answer_time.on_answered(sent_ns)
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
        if self.batched_read is not None:
            self.end_batched_read(None)
        if self._inflight:
            self._inflight.clear()
            self._backoff.on_timeout()
        self._open()

    def _hold(self, until_ns: int) -> None:
        self.until_ns = until_ns
        self._timer.advance(until_ns)

    def _open(self) -> None:
        self.until_ns = NEVER
        self.is_due = (
            len(self._senders) >= MIN_BATCHED_GROUPS and self._context.now_ns >= self._next_batching_ns
        )
        self._context.dirty_groups.update(dict.fromkeys([RELAYS_KEY] if self.is_due else self._senders))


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
            self._queues[name] = RelayQueue(self._context, self._timer, mode == READ)
        return self._queues[name]

    def run(self) -> None:
        """Send the reads that have waited for a batched read."""
        for queue in self._queues.values():
            if queue.is_due:
                queue.flush()

    def on_replies(self, peer: int, _: int, body: bytes | memoryview) -> None:
        """Handle a `BatchedReadReplies`, unless its batched read was given up or is from before a restart."""
        answer = messages.decode(BatchedReadReplies, body)
        for queue in self._queues.values():
            if (
                queue.batched_read is not None
                and queue.batched_read.name == answer.name
                and queue.batched_read.target == peer
            ):
                queue.end_batched_read(answer)
                return

    def _on_timer(self) -> None:
        self._timer.set(NEVER)
        for queue in self._queues.values():
            if queue.until_ns <= self._context.now_ns:
                queue.on_timeout()
            self._timer.advance(queue.until_ns)
