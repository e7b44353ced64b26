"""How a waiter rests until it is called. `lease_scripts` describes the queue and its calls.

The waiters for one lease on one store share a `Listener`, so that they need only one connection. It reads
with XREAD, because a blocking pop would add a write to each hand-over.
"""

import asyncio
import math
import os
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import redis
import redis.asyncio

from comity.client.runtimes import PATIENCE_S, Flag, Runtime, is_transient

PAUSE_S = 0.02, 0.25
"""The minimum and maximum pause before a request is repeated."""
_MIN_POLL_S = 0.005
_BLOCK_S = 0.5, 10.0
"""The minimum and maximum timeout of a blocking read."""
_DEFAULT_SOCKET_TIMEOUT_S = 5.0
"""That of a redis-py connection."""
_POOL_SHARE = 4
"""Listeners take at most one in this many connections of a pool, so that renewals and releases get one."""
_LISTENERS: WeakValueDictionary[tuple[object, ...], Listener] = WeakValueDictionary()
"""Weak, because a simulated process may be killed while it waits. A duplicate costs only a connection."""


class Refusal(NamedTuple):
    """The reply to a request for a lease that was not granted."""

    highest_token: int
    left_ms: int
    """The time until a slot expires, or a call is overdue."""
    ticket: int
    """The waiter's rank in the queue, or 0 if it has not joined."""
    grace_ms: int
    ahead: int
    """The number of earlier waiters."""
    is_announced: int
    """Whether the waiter will be called when its turn comes."""


class Place:
    """One acquisition's wait for a lease."""

    def __init__(self, runtime: Runtime, listener: Listener, check_s: float) -> None:
        self.id, self.listener = runtime.new_id(), listener
        self.refusal = Refusal(0, 0, 0, 0, 0, 0)
        self.due_s = -math.inf
        """When the next request is due."""
        self.is_in_doubt = False
        """Whether a request of unknown outcome may have taken a slot, or may still do so."""
        self.is_resting = False
        self._runtime, self._check_s = runtime, check_s
        self._began_s = self._moved_s = runtime.now_s()
        self._most_ahead = 0
        self._woken = runtime.flag()

    def begin_request(self) -> None:
        """Forget earlier calls. One that arrives from now on may be newer than the reply."""
        self.due_s, self.is_in_doubt = math.inf, True

    def on_refusal(self, refusal: Refusal) -> None:
        """Record the reply to a request."""
        if refusal.ahead != self.refusal.ahead:
            self._moved_s = self._runtime.now_s()
        self.refusal, self._most_ahead = refusal, max(self._most_ahead, refusal.ahead)
        self.listener.shorten_wait(self, max(refusal.left_ms / 1000, PAUSE_S[0]))

    def wake(self) -> None:
        """Make `rest` look at its conditions again."""
        self._woken.set()

    async def rest(self, until_s: float, stop: Flag) -> bool:
        """Return True when it is time for a request or a look at the slots, or False at `until_s` or `stop`.

        Even a waiter that will be called checks now and then, because a deleted slot is not announced.
        """
        runtime = self._runtime
        began_s, pause_s = runtime.now_s(), self._poll_pause_s()
        self.is_resting = True
        while True:
            self._woken = woken = runtime.flag()
            end_s = min(until_s, self.due_s)
            if stop.is_set() or runtime.now_s() >= end_s:
                break
            will_be_called = self.refusal.is_announced and self.listener.start()
            end_s = min(end_s, began_s + (self._check_s if will_be_called else pause_s))
            if not await woken.wait(end_s - runtime.now_s()):
                break
        if end_s >= self.due_s:
            self.due_s = -math.inf  # A timer may be slightly early.
        self.is_resting = False
        return max(began_s, end_s) < until_s and not stop.is_set()

    def _poll_pause_s(self) -> float:
        """Return a pause that ends before this waiter's turn, if the queue keeps its pace."""
        now_s, ahead = self._runtime.now_s(), self.refusal.ahead
        turn_s = max(_MIN_POLL_S, (now_s - self._began_s) / (self._most_ahead - ahead + 1))
        pause_s = max(_MIN_POLL_S, (now_s - self._moved_s) / 2, ahead * turn_s)
        return min(pause_s, PAUSE_S[1]) * self._runtime.uniform(0.5, 1)


class Listener:
    """Reads the calls for some waiters in the background, while any of them rests. Thread-safe."""

    def __init__(self, runtime: Runtime, client: Any, queue_key: str, key: tuple[object, ...]) -> None:
        self.id = runtime.new_id()
        self._runtime, self._key, self._stream = runtime, key, f"{queue_key}.{self.id}"
        self._scope = runtime.scope()
        """Kept, so that no other objects get the identities in `_key`."""
        self._client = client
        self._pool = getattr(client, "connection_pool", None)
        self._mutex = threading.RLock()
        self._places: dict[str, Place] = {}
        self._last_call = "0"
        self._ended: Flag | None = None
        """Set when the running read has ended; None if none runs."""
        self._failed_until_s = -math.inf

    @classmethod
    def of(cls, runtime: Runtime, client: Any, queue_key: str) -> Listener:
        """Return the listener that the caller shares with the other waiters for a lease."""
        key = (os.getpid(), queue_key, *map(id, runtime.scope()))
        return _LISTENERS.get(key) or _LISTENERS.setdefault(key, cls(runtime, client, queue_key, key))

    def add(self, check_s: float) -> Place:
        """Return a new place, which looks at the slots after `check_s` without a call."""
        place = Place(self._runtime, self, check_s)
        with self._mutex:
            self._places[place.id] = place
        return place

    def remove(self, place: Place) -> None:
        """Forget a place whose wait is over."""
        with self._mutex:
            place.is_resting = False
            del self._places[place.id]
            if not self._places and _LISTENERS.get(self._key) is self:
                _LISTENERS.pop(self._key, None)

    def shorten_wait(self, place: Place, within_s: float) -> None:
        """Make a place's next request due within a time."""
        with self._mutex:
            place.due_s = min(place.due_s, self._runtime.now_s() + within_s)

    def start(self) -> bool:
        """Make sure that a read is running. Return False if that is impossible for now."""
        with self._mutex:
            if self._ended is None and self._runtime.now_s() >= self._failed_until_s:
                self._ended = ended = self._runtime.flag()  # First, so that other listeners count this one.
                if block_s := self._block_s():
                    with suppress(RuntimeError):  # The interpreter is exiting, or has too many threads.
                        self._runtime.spawn(self._listen(block_s, ended))
                        return True
                self._ended, self._failed_until_s = None, self._runtime.now_s() + PAUSE_S[1]
            return self._ended is not None

    async def wait_until_unused(self, timeout_s: float) -> None:
        """If no waiter is left, wait for the read to end, because the caller may close the client next."""
        if not self._places and (ended := self._ended) is not None:
            await ended.wait(timeout_s)

    def is_reading_from(self, pool: object) -> bool:
        """Return whether a read blocks one of a pool's connections."""
        return self._pool is pool and self._ended is not None

    def _block_s(self) -> float:
        """Return how long a read may block, or 0 if the client has no connection to spare."""
        client = self._client
        if not isinstance(client, redis.Redis | redis.asyncio.Redis):
            return 0 if hasattr(client, "execute_command") else _BLOCK_S[1]
        pool: Any = self._pool
        readers = sum(each.is_reading_from(pool) for each in _LISTENERS.values())
        has_one_connection = client.connection or getattr(client, "single_connection_client", False)
        if has_one_connection or readers * _POOL_SHARE > pool.max_connections:
            return 0
        timeout_s = (
            self._client.caller.options.socket_timeout
            if getattr(client, "has_failover", False)
            else pool.connection_kwargs.get("socket_timeout", _DEFAULT_SOCKET_TIMEOUT_S)
        )
        block_s = min(_BLOCK_S[1], (timeout_s or math.inf) / 2)
        return block_s if block_s >= _BLOCK_S[0] else 0

    async def _listen(self, block_s: float, ended: Flag) -> None:
        try:
            while True:
                read = "XREAD", "BLOCK", int(1000 * block_s), "STREAMS", self._stream, self._last_call
                if not self._deliver(await self._runtime.execute(*read, patience_s=block_s + PATIENCE_S)):
                    break
        except asyncio.CancelledError:
            self._fail(PAUSE_S[1])
            raise
        except Exception as error:  # noqa: BLE001 - the waiters poll, and so meet any error that matters
            self._fail(PAUSE_S[1] if is_transient(error) else math.inf)
        ended.set()

    def _deliver(self, reply: object) -> bool:
        """Pass on the calls in a reply. Return whether another read is needed."""
        words = list(_words(reply))[1:]
        with self._mutex:
            self._last_call = words[-3] if words else self._last_call
            calls = (call.split(":") for entry in words[2::3] for call in entry.split())
            called = [(self._places[name], int(ms)) for name, ms in calls if name in self._places]
            for place, within_ms in called:
                self.shorten_wait(place, within_ms / 1000)
            now_s = self._runtime.now_s()
            is_needed = any(each.is_resting and each.due_s > now_s for each in self._places.values())
            if not is_needed:
                self._ended = None
        for place, _ in called:
            place.wake()
        return is_needed

    def _fail(self, for_s: float) -> None:
        with self._mutex:
            self._ended, self._failed_until_s = None, self._runtime.now_s() + for_s
            places = list(self._places.values())
        for place in places:
            place.wake()


def text(reply: object) -> str:
    """Return a string of a reply, whether or not the client decodes them."""
    return reply.decode(errors="replace") if isinstance(reply, bytes) else str(reply)


def _words(reply: object) -> Iterator[str]:
    """Yield the strings in a reply, whose nesting depends on the client and its protocol."""
    if isinstance(reply, dict | list | tuple):
        for each in reply.items() if isinstance(reply, dict) else reply:
            yield from _words(each)
    elif reply is not None:
        yield text(reply)
