"""Lets the workers of a busy queue share the log entries of its producers.

A job would otherwise take three rounds: the push, the pop that it wakes, and the peek of the worker that
returns. `Handoffs` logs the pop right behind the push, and `Arrivals` lets the next batch stand for the peek.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from comity.node.dispatch.blocking.waiters import Waiter, WaitKey, poppable_elements
from comity.node.groups.log.batching import BatchBuilder
from comity.node.groups.log.linger import MAX_LINGER_NS
from comity.node.groups.log.replica import LogReplica
from comity.replica import NEVER
from comity.units import MILLISECOND_NS

BUSY_NS = 2 * MAX_LINGER_NS
"""How long after a commit of a push the next ones take pops along. A pop in the log cannot be withdrawn, so
it must not follow a push into a group that may have lost its majority long ago.
"""
MAX_DEFERRAL_NS = 50 * MILLISECOND_NS
MAX_DEFERRED = 256
"""The most clients that wait for the batches of one replica."""

_PUSHES = frozenset({b"LPUSH", b"RPUSH"})


@dataclass(eq=False)
class Handoffs:
    """Ends a batch with the pops of the clients that its pushes would wake."""

    next_in_line: Callable[[WaitKey, int, int], list[Waiter]]
    """Returns the clients to wake, given a key, a number of elements and the batch's RESP version."""
    attempt: Callable[[Waiter, bytes], None]

    def on_key_changed(self, replica: LogReplica) -> None:
        """Look for pushes in the batches that a replica sends within `BUSY_NS`."""
        replica.writes.complete_batch = partial(self._add_pops, replica, replica.context.now_ns + BUSY_NS)

    def _add_pops(self, replica: LogReplica, until_ns: int, batch: BatchBuilder) -> bool:
        is_busy = replica.context.now_ns <= until_ns or replica.machine.context.ready_keys
        if replica.has_locks or not is_busy:
            replica.writes.complete_batch = None
            return True
        awaited = replica.machine.blocked_keys
        pushed: dict[bytes, int] = {}
        for args in batch.commands:
            if args[0] in _PUSHES and args[1] in awaited:
                pushed[args[1]] = pushed.get(args[1], 0) + len(args) - 2
        replica.pop_tickets.close()  # Joining an earlier ticket would move a pop ahead of the pushes.
        for key, count in pushed.items():
            for waiter in self.next_in_line((replica.number, key), count, batch.protocol):
                self.attempt(waiter, key)
                if batch.requests[-1] is not waiter.request:
                    return False
        return not replica.writes.queue.closed_batches


@dataclass(eq=False)
class Arrivals:
    """The new clients whose first attempt is deferred, because idle clients are ahead of them.

    A batch that is numbered after a client's arrival follows all earlier writes in the log. Once it is
    applied, the replica is as recent as a linearizable read requires. Until then the client is not blocked.
    """

    is_behind_others: Callable[[Waiter], bool]
    block_if_empty: Callable[[Waiter, LogReplica], bool]
    resume: Callable[[Waiter], None]
    """Makes a client's first attempt."""
    queues: dict[LogReplica, deque[tuple[int, Waiter]]] = field(default_factory=dict)
    """The clients in arrival order, each with the sequence number of the last batch before it."""

    @property
    def due_ns(self) -> int:
        """The latest time for the next `tick`."""
        if not self.queues:
            return NEVER
        firsts = [queue[0][1] for queue in self.queues.values() if queue]
        return min([each.request.arrived_ns + MAX_DEFERRAL_NS for each in firsts], default=NEVER)

    def accepts(self, replica: LogReplica, waiter: Waiter) -> bool:
        """Return whether a new client should wait for a replica's next batch."""
        return len(self.queues.get(replica, ())) < MAX_DEFERRED and self._may_wait(replica, waiter)

    def _may_wait(self, replica: LogReplica, waiter: Waiter) -> bool:
        return replica.writes.is_busy and self.is_behind_others(waiter)

    def add(self, replica: LogReplica, waiter: Waiter) -> None:
        """Defer the first attempt of a client."""
        self.queues.setdefault(replica, deque()).append((replica.writes.sequence, waiter))
        replica.writes.on_client_returned()

    def resume_rivals(self, waiter: Waiter) -> None:
        """Resume the clients that another would overtake with its attempt."""
        keys = set(waiter.keys)
        for replica, queue in list(self.queues.items()):
            if not all(keys.isdisjoint(each.keys) for _, each in queue):
                for _, rival in self.queues.pop(replica):
                    self.resume(rival)

    def tick(self, now_ns: int) -> None:
        """Block the clients whose keys are missing after a batch. Resume those that must wait no longer."""
        for replica, queue in list(self.queues.items()):
            while queue:
                sequence, waiter = queue[0]
                is_recent = replica.writes.applied_sequence > sequence
                if not (is_recent and self.block_if_empty(waiter, replica)):
                    if (
                        now_ns < waiter.request.arrived_ns + MAX_DEFERRAL_NS
                        and self._may_wait(replica, waiter)
                        and (not is_recent or _has_elements(replica, waiter))
                    ):
                        break
                    self.resume(waiter)
                queue.popleft()
            else:
                del self.queues[replica]


def _has_elements(replica: LogReplica, waiter: Waiter) -> bool:
    """Return whether the clients ahead are being served. A pop now could take a later push from them."""
    return any(
        not replica.is_cold(key) and poppable_elements(replica, key, waiter.wait_class)
        for _, key in waiter.keys
    )
