"""Lets the commands of many clients share one proxied request, and so one message and one ticket.

Each of these clients waits for one small command (see `DirectDispatch`), so the commands need no order. The
proxy sends, settles and retries their request like a pipeline. A command that comes back unexecuted returns
to its client's queue, and from there travels alone.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain

import msgspec

from comity.formats.requests import SINGLE_BYTES
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest, begin_writes, session_of, shared_request
from comity.node.groups.base import GroupHandle
from comity.node.groups.relay_queues import RelayQueue
from comity.node.runtime.errors import MOVED

MAX_SHARED_COMMANDS = 128


class Pooled(msgspec.Struct, eq=False):
    """The requests that one proxied request carries. A single one travels as itself."""

    members: list[ClientRequest]
    queue: RelayQueue


class RelayPool:
    """The commands that wait for a proxy's next shared request."""

    def __init__(
        self, proxy: GroupHandle, clients: ClientManager, start: Callable[[ClientRequest, int, Pooled], None]
    ) -> None:
        """`start` sends a request, given the swap epoch under which its commands were routed."""
        self._proxy, self._clients, self._start = proxy, clients, start
        self.waiting: dict[tuple[RelayQueue, int, int, str], list[ClientRequest]] = {}
        """The requests by queue, swap epoch, RESP version and consistency level."""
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

    def _send(self, queue: RelayQueue) -> None:
        limit = self._max_commands
        for sort in list(self.waiting):
            requests = self.waiting.pop(sort) if sort[0] is queue else []
            while requests:
                members, requests = requests[:limit], requests[limit:]
                pooled = Pooled(members, queue)
                queue.on_sent(pooled, len(members))
                self._start(shared_request(members) if len(members) > 1 else members[0], sort[1], pooled)

    def requeue(self) -> None:
        """Return the waiting commands to their clients' queues."""
        requests, self.waiting = list(chain.from_iterable(self.waiting.values())), {}
        self.unanswered -= len(requests)
        self._clients.requeue(requests)

    def on_finished(self, pooled: Pooled) -> None:
        """Stop counting commands that were in flight."""
        self.unanswered -= len(pooled.members)
        pooled.queue.on_answered(pooled)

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
