"""Holds back the requests and peer messages of a leaderless group while their keys come from a slow disk."""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from comity.node.clients.request import ClientRequest
from comity.node.runtime.context import NodeContext
from comity.node.runtime.deadlines import Deadlines
from comity.node.runtime.disk_reads import Fetch
from comity.store.leaderless.keyed_store import CLIENT
from comity.store.state.write_back_cache import WriteBackCache

MAX_UNCHECKED_KEYS = 16
"""Work on more keys is checked even if the disk has been fast so far."""
MAX_WAITING_BYTES = 8 << 20
"""Further messages are dropped while this much waits. Their senders retry."""


class _Message(NamedTuple):
    fetch: Fetch
    keys: Sequence[bytes]
    size: int
    handle: Callable[[], object]


class ColdKeys:
    """The work that waits for the records of one replica."""

    def __init__(self, context: NodeContext, cache: WriteBackCache, deadlines: Deadlines) -> None:
        self._context, self._cache, self._deadlines = context, cache, deadlines
        cache.rows.reader.measure(context.disk_speed, partial(context.timeout_extension.on_progress, 0))
        self.requests: dict[Fetch, ClientRequest] = {}
        self._messages: dict[int, deque[_Message]] = {}
        """The waiting messages of each peer, in order of arrival."""
        self._message_bytes = 0

    def missing(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return the engine keys that must be fetched for these client keys."""
        if len(keys) <= MAX_UNCHECKED_KEYS and not self._context.has_slow_disk:
            return []
        return self._cache.missing_records([CLIENT + key for key in keys])

    def prepare(self, request: ClientRequest, then: Callable[[ClientRequest, Fetch], None]) -> None:
        """Call `then` once the request's keys are in memory. It must release the fetch."""
        fetch = self._context.disk_reads.fetch(self._cache)
        fetch.on_progress = partial(self._deadlines.on_progress, request.arrived_ns)
        self.requests[fetch] = request
        self._continue(fetch, then)

    def _continue(self, fetch: Fetch, then: Callable[[ClientRequest, Fetch], None]) -> None:
        if missing := self.missing([key for _, _, keys in self.requests[fetch].validated for key in keys]):
            fetch.start(missing, partial(self._continue, fetch, then))
        else:
            then(self.requests.pop(fetch), fetch)

    def take_requests(self) -> list[ClientRequest]:
        """Cancel the fetches of all requests, and return the requests."""
        requests, self.requests = self.requests, {}
        for fetch in requests:
            fetch.release()
        return list(requests.values())

    def delays(self, peer: int, keys: Sequence[bytes], size: int, handle: Callable[[], object]) -> bool:
        """Return False if a message can be handled now. Otherwise call `handle` later, or drop it."""
        missing = self.missing(keys)
        if not missing and peer not in self._messages:
            return False
        if self._message_bytes < MAX_WAITING_BYTES:
            self._message_bytes += size
            fetch = self._context.disk_reads.fetch(self._cache)
            self._messages.setdefault(peer, deque()).append(_Message(fetch, keys, size, handle))
            if missing:
                fetch.start(missing, partial(self._handle_ready, peer))
        return True

    def _handle_ready(self, peer: int) -> None:
        messages = self._messages[peer]
        while messages and messages[0].fetch.then is None:
            fetch, keys, size, handle = messages[0]
            if missing := self.missing(keys):  # They were evicted or flushed in the meantime.
                fetch.start(missing, partial(self._handle_ready, peer))
                return
            messages.popleft()
            self._message_bytes -= size
            handle()
            fetch.release()
        if not messages:
            del self._messages[peer]
