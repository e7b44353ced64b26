"""Lets the commands of many clients share one proxied request, and so one message and one ticket.

Each of these clients waits for one small command (see `DirectDispatch`), so the commands need no order. The
proxy sends, settles and retries their request like a pipeline. A command that comes back unexecuted returns
to its client's queue, and from there travels alone.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from comity.formats.requests import SINGLE_BYTES
from comity.node.clients.command_info import LOG, READ
from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest, begin_writes, session_of, shared_request
from comity.node.groups.base import GroupHandle
from comity.node.groups.log.waves import Wave
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import MOVED
from comity.node.runtime.timers import TimerId

MAX_SHARED_COMMANDS = 128



def relay_waves(context: NodeContext) -> dict[int, Wave]:
    """Return the waves of a node's proxies, by mode. They are apart from those of its replicas, or else two
    nodes would each hold back the commands that the other waits for.
    """
    return {LOG: Wave(context, TimerId.PROXIED_WRITE_WAVE), READ: Wave(context, TimerId.PROXIED_READ_WAVE)}


class RelayPool:
    """The commands that wait for a proxy's next shared request."""

    def __init__(self, proxy: GroupHandle, clients: ClientManager, waves: dict[int, Wave]) -> None:
        self._proxy = proxy
        self._clients = clients
        self._waves = waves
        self.waiting: dict[tuple[int, int, int, str], list[ClientRequest]] = {}
        """The requests by mode, swap epoch, RESP version and consistency level."""
        self.unanswered = 0
        """The number of commands that wait here or are in flight."""
        bounds = proxy.context.bounds
        fitting = max(1, bounds.frame_bytes // SINGLE_BYTES)
        self._max_commands = min(MAX_SHARED_COMMANDS, bounds.batch_commands, fitting)

    def add(self, requests: list[ClientRequest]) -> None:
        """Add commands, as described at `GroupHandle.submit_all`."""
        proxy, first = self._proxy, requests[0]
        begin_writes(requests, proxy.number)
        self.unanswered += len(requests)
        sort = first.mode, proxy.swap_epoch, first.protocol, first.level
        self.waiting.setdefault(sort, []).extend(requests)
        wave = self._waves[first.mode]
        wave.on_submitted(len(requests))
        if not wave.holds(proxy.key):
            proxy.context.dirty_groups[proxy.key] = None

    def take_ready(self) -> Iterator[tuple[ClientRequest, list[ClientRequest], int]]:
        """Yield each request that may leave, with its members and the swap epoch of their routing."""
        key, limit = self._proxy.key, self._max_commands
        for sort in list(self.waiting):
            wave = self._waves[sort[0]]
            if wave.holds(key):
                continue
            requests = self.waiting.pop(sort)
            wave.on_sent(key, len(requests))
            while requests:
                members, requests = requests[:limit], requests[limit:]
                yield shared_request(members) if len(members) > 1 else members[0], members, sort[1]

    def requeue(self) -> None:
        """Return the waiting commands to their clients' queues."""
        requests, self.waiting = list(chain.from_iterable(self.waiting.values())), {}
        self.unanswered -= len(requests)
        self._clients.requeue(requests)

    def on_finished(self, members: list[ClientRequest]) -> None:
        """Stop counting commands that were in flight."""
        self.unanswered -= len(members)
        self._waves[members[0].mode].on_answered(self._proxy.key)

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
