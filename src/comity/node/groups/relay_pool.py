"""Lets the commands of many clients share one proxied request, and so one message and one ticket.

Each of these clients waits for one small command (see `DirectDispatch`), so the commands need no order. The
proxy sends, settles and retries their request like a pipeline. A command that comes back unexecuted returns
to its client's queue, and from there travels alone.
"""

from collections.abc import Callable
from functools import partial
from itertools import chain
from operator import attrgetter

import msgspec

from comity.formats.requests import SINGLE_BYTES
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest, begin_writes, session_of, shared_request
from comity.node.clients.session import Session
from comity.node.groups.base import GroupHandle
from comity.node.groups.batched_reads import BatchedRead
from comity.node.groups.relay_queues import RelayQueue
from comity.node.runtime.errors import MOVED
from comity.node.runtime.messages.batched_read import GroupReads

MAX_SHARED_COMMANDS = 128

Sort = tuple[RelayQueue, int, int, str]
_commands = attrgetter("commands")


class Pooled(msgspec.Struct, eq=False):
    """The requests that one proxied request carries. A single one travels as itself."""

    members: list[ClientRequest]
    queue: RelayQueue
    sent_ns: int


class RelayPool:
    """The commands that wait for a proxy's next shared request."""

    def __init__(
        self,
        proxy: GroupHandle,
        clients: ClientManager,
        start: Callable[[ClientRequest, int, Pooled], None],
        batched_read_target: Callable[[], int],
    ) -> None:
        """`start` sends a request, given the swap epoch under which its commands were routed.
        `batched_read_target` chooses the node for a batched read.
        """
        self._proxy, self._clients, self._start = proxy, clients, start
        self.waiting: dict[Sort, list[ClientRequest]] = {}
        """The requests by queue, swap epoch, RESP version and consistency level."""
        self.batched: dict[Sort, list[ClientRequest]] = {}
        """The reads that are in a batched read. They can be taken back at any time."""
        self._inflight: dict[Pooled, None] = {}
        """The proxied requests, oldest first."""
        self._batched_read_target = batched_read_target
        self.unanswered = 0
        """The number of commands that wait here or are in flight."""
        bounds = proxy.context.bounds
        fitting = max(1, bounds.frame_bytes // SINGLE_BYTES)
        self._max_commands = min(MAX_SHARED_COMMANDS, bounds.batch_commands, fitting)

    def add(self, requests: list[ClientRequest], queue: RelayQueue) -> None:
        """Add commands, as described at `GroupHandle.submit_all`."""
        proxy, first = self._proxy, requests[0]
        begin_writes(requests, proxy.number)
        self.unanswered += len(requests)
        self.waiting.setdefault((queue, proxy.swap_epoch, first.protocol, first.level), []).extend(requests)
        queue.add(proxy.key, len(requests), self._send)

    def flush(self) -> None:
        """Send the commands that need not wait."""
        for sort in list(self.waiting):
            sort[0].flush()

    def _send(self, queue: RelayQueue) -> bool:
        limit, has_started, now_ns = self._max_commands, False, self._proxy.context.now_ns
        # The other shards must not wait for one that has stalled.
        is_stalled = bool(self._inflight) and now_ns - next(iter(self._inflight)).sent_ns >= queue.limit_ns
        for sort in list(self.waiting):
            requests = self.waiting.pop(sort) if sort[0] is queue else []
            if (
                queue.batched_read
                and not is_stalled
                and 0 < len(requests) <= min(limit, queue.batched_read.room)
            ):
                self._join(queue.batched_read, sort, requests)
                continue
            while requests:
                has_started = True
                members, requests = requests[:limit], requests[limit:]
                pooled = Pooled(members, queue, now_ns)
                self._inflight[pooled] = None
                if not is_stalled:
                    queue.on_sent(pooled, len(members))
                self._start(shared_request(members) if len(members) > 1 else members[0], sort[1], pooled)
        return has_started

    def _join(self, batched_read: BatchedRead, sort: Sort, requests: list[ClientRequest]) -> None:
        self.batched[sort] = requests
        batched_read.target = batched_read.target or self._batched_read_target()
        commands = list(chain.from_iterable(map(_commands, requests)))
        batched_read.add(
            GroupReads(self._proxy.number, sort[1], sort[2], commands), partial(self._on_part, sort)
        )

    def _on_part(self, sort: Sort, replies: list[bytes], token: bytes) -> bool:
        if (requests := self.batched.pop(sort, None)) is None:
            return True
        if len(replies) != len(requests):
            self.waiting[sort] = requests + self.waiting.get(sort, [])
            sort[0].add(self._proxy.key, len(requests), self._send)
            return False
        self.unanswered -= len(requests)
        Session(tokens={self._proxy.number: token}).pass_on(list(map(session_of, requests)))
        self._clients.deliver(requests, replies)
        return True

    def requeue(self) -> None:
        """Return the waiting and the batched commands to their clients' queues."""
        requests = list(chain(*self.batched.values(), *self.waiting.values()))
        self.batched, self.waiting = {}, {}
        self.unanswered -= len(requests)
        self._clients.requeue(requests)

    def on_finished(self, pooled: Pooled) -> None:
        """Stop counting commands that were in flight."""
        self.unanswered -= len(pooled.members)
        self._inflight.pop(pooled, None)
        pooled.queue.on_answered(pooled, pooled.sent_ns)

    def deliver(self, shared: ClientRequest, members: list[ClientRequest], replies: list[bytes]) -> None:
        """Give each member its reply, and the positions that their shared request has reached."""
        if MOVED in replies:
            pairs = list(zip(members, replies, strict=True))
            self._clients.requeue([member for member, reply in pairs if reply == MOVED])
            members = [member for member, reply in pairs if reply != MOVED]
            replies = [reply for reply in replies if reply != MOVED]
        shared.session.pass_on(list(map(session_of, members)))
        if members:
            self._clients.deliver(members, replies)
