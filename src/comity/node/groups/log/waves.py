"""Makes the shards of a busy node send their batches together.

Left alone, each shard sends a batch whenever its last one is answered. The batches are then small, and each
costs turns, frames and fsyncs of its own. In a wave, they share each frame and each WAL write.

A wave only delays commands, so no guarantee depends on it.
"""

from collections.abc import Callable

from comity.node.groups.answer_time import AnswerTime
from comity.node.groups.log.linger import MAX_LINGER_NS, Backoff
from comity.node.groups.log.reads import Confirmer
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

MIN_WAVE_COMMANDS = 12
"""Fewer commands in flight hold back no others, because the node then has time to spare."""
WAVE_NS_PER_COMMAND, MAX_WAVE_NS = MILLISECOND_NS // 2, 25 * MILLISECOND_NS
"""How long commands wait for other shards. A wave that takes longer is waiting for a distant or stalled node
and not for a processor, so it suspends the waves.
"""
MAX_SLOW_WAVE_NS = 100 * MILLISECOND_NS
"""The limit on that wait if most answers are late; see `AnswerTime`."""
LINGER_NS_PER_MERGED_COMMAND = MILLISECOND_NS // 10
"""Merged transactions make a wave short, but each takes time to answer and to route."""
STRAGGLER_RATIO = 16
"""One answered command in this many is not waited for. A client's next request may have fewer parts."""


class Wave:
    """The write batches that this node has in flight in all shards.

    Once they have enough commands, new ones wait until all are answered. They then linger until the answered
    clients have returned, but for at most about twice as long as the wave took.
    """

    def __init__(self, context: NodeContext, timer: TimerId) -> None:
        self.context = context
        self._timer = context.timers.register(timer, self._on_timer)
        self.closed_ns = NEVER
        """The time after which new commands wait, or `NEVER` if they need not."""
        self._inflight: dict[int, int] = {}
        """The number of commands in each group's latest unanswered batch, by scheduling key."""
        self._sent_ns: dict[int, int] = {}
        """When each group sent that batch. It is kept while the waves are suspended."""
        self._answer_time = AnswerTime(context)
        self._held_groups: dict[int, None] = {}
        self._deferred_calls: list[Callable[[], None]] = []
        self._merged_commands: dict[int, int] = {}
        """How many more commands each group's next batch counts for than it has; see `on_merged`."""
        self._extra_linger_ns = 0
        self._answered_commands = 0
        self._arrived_commands = 0
        """The number of commands that have arrived since the wave closed. Reading them delays it."""
        self._away_commands = 0
        """The number of answered commands whose clients have not sent another."""
        self._is_lingering = False
        self._slow_shards, self._slow_clients = Backoff(), Backoff()

    def holds(self, key: int) -> bool:
        """Return whether a group's commands must wait. If so, the group runs when the wait ends."""
        if self.context.now_ns <= self.closed_ns:
            return False
        self._held_groups[key] = None
        return True

    def when_open(self, call: Callable[[], None]) -> None:
        """Call `call` as soon as commands need not wait, which may be now."""
        if self.context.now_ns <= self.closed_ns:
            call()
        else:
            self._deferred_calls.append(call)

    def on_merged(self, key: int, count: int) -> None:
        """Record that one command for a group stands for those of `count` clients."""
        self._merged_commands[key] = self._merged_commands.get(key, 0) + count - 1
        self._extra_linger_ns += (count - 1) * LINGER_NS_PER_MERGED_COMMAND

    def on_submitted(self, count: int) -> None:
        """Count commands that have joined the next batch of a group."""
        self._arrived_commands += count
        if self._away_commands - count > self._answered_commands // STRAGGLER_RATIO:
            self._away_commands -= count
        elif self._is_lingering:
            self._slow_clients.on_success()
            self._open()
        else:
            self._away_commands = max(0, self._away_commands - count)

    def on_sent(self, key: int, count: int) -> None:
        """Count a batch that a group has put in flight."""
        inflight = self._inflight
        inflight[key] = count + self._merged_commands.pop(key, 0)
        self._sent_ns[key] = self.context.now_ns
        if self.closed_ns != NEVER or len(inflight) < 2 or sum(inflight.values()) < MIN_WAVE_COMMANDS:
            return
        if self._slow_shards.skips():
            inflight.clear()
        else:
            self.closed_ns, self._arrived_commands = self.context.now_ns, 0
            self._set_timer(self._limit_ns())

    def _limit_ns(self) -> int:
        commands = sum(self._inflight.values()) + self._answered_commands + self._arrived_commands
        usual_ns = min(commands * WAVE_NS_PER_COMMAND, MAX_WAVE_NS)
        return self.closed_ns + self._answer_time.limit_ns(usual_ns, MAX_SLOW_WAVE_NS)

    def max_linger_ns(self) -> int:
        """Return how long a batch may wait for clients. Slow nodes need longer to answer and read them."""
        return self._answer_time.limit_ns(MAX_LINGER_NS, MAX_WAVE_NS, 1)

    def on_answered(self, key: int) -> bool:
        """Count a group's answer. Return whether the wave decides when the group sends its next batch."""
        count = self._inflight.pop(key, 0)
        self._answer_time.on_answered(self._sent_ns.pop(key, NEVER))
        if self.closed_ns == NEVER:
            self._extra_linger_ns = 0
            return False
        self._answered_commands += count
        self._away_commands += count
        if count and not (self._inflight or self._is_lingering):
            self._slow_shards.on_success()
            # Without a linger, the decisions of merged transactions would need entries of their own.
            if not self._extra_linger_ns and self._slow_clients.skips():
                self._open()
            else:
                now_ns, self._is_lingering = self.context.now_ns, True
                linger_ns = min(2 * (now_ns - self.closed_ns), self.max_linger_ns()) + self._extra_linger_ns
                self._set_timer(now_ns + min(linger_ns, MAX_WAVE_NS))
        return True

    def _on_timer(self) -> None:
        if not self._is_lingering:
            if self.context.now_ns < (limit_ns := self._limit_ns()):  # More commands have joined or arrived.
                self._set_timer(limit_ns)
                return
            self._inflight.clear()
            self._slow_shards.on_timeout()
        elif 2 * self._away_commands > self._answered_commands:
            self._slow_clients.on_timeout()
        self._open()

    def _open(self) -> None:
        self.context.dirty_groups.update(self._held_groups)
        self._held_groups.clear()
        self.closed_ns, self._is_lingering = NEVER, False
        self._answered_commands = self._away_commands = self._extra_linger_ns = 0
        self._set_timer(NEVER)
        calls, self._deferred_calls = self._deferred_calls, []
        for call in calls:
            call()

    def _set_timer(self, deadline_ns: int) -> None:
        self._timer.set(deadline_ns)
        self.context.on_fast_path = False  # A step does not look at the node's timers.


class Waves:
    """What the shards of one node share. Reads do not wait for writes."""

    def __init__(self, context: NodeContext, reads: Confirmer) -> None:
        self.writes = Wave(context, TimerId.WRITE_WAVE)
        self.reads = reads
