"""Keeps a driver's connections for as long as its load needs them, and shares a pooler with other processes.

Calls never connect. They wait in line, and take a connection that another call gives back or that the pool's
thread has opened, whichever comes first. So an attempt that a pooler queues or refuses holds no call.

A pooler in session mode ties a server to each connection, even an idle one, and tells nobody that others
wait. So the thread regularly tries one more connection there. While an attempt queues, the pool closes one
connection per turn. The pooler serves its queue in order, so all who came earlier get a server first.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from copy import copy
from queue import SimpleQueue
from typing import NamedTuple

from comity.protocols.engine.contract import PATIENCE_S, NoConnectionLeft
from comity.server.external._postgresql_connection import Connection

MAX_IDLE_S = 10.0
"""A connection that has been idle for longer is closed when another one is given back or opened."""
FULL_SERVER_WAIT_S = PATIENCE_S
"""How long a call waits for a connection to become free, although attempts to open one fail."""
RETRY_S = 1.0
"""The pause after a failed attempt, if there is a connection to wait for."""
ROOM_CHECK_INTERVAL_S = 1.0
"""The longest pause between two attempts at a pooler in session mode."""
TURN_S = 0.5
"""An attempt has queued if it takes this much longer than a login."""


class _Waiter(NamedTuple):
    since_s: float
    result: SimpleQueue[Connection | Exception]


class Pool:
    """Lends the most recently used connection, so that the others grow old. It is thread-safe.

    `connect` must return a connection that has run a transaction, and so is past a pooler's queue.
    """

    def __init__(self, connect: Callable[[], Connection]) -> None:
        self._connect = connect
        self._changed = threading.Condition()
        self._idle = deque[Connection]()
        self._lent = set[Connection]()
        self._retired = set[Connection]()
        """Those of `_lent` that are closed when they come back."""
        self._waiters = deque[_Waiter]()
        self._is_opening = False
        """Whether the thread runs."""
        self._has_queued = False
        """Whether the last attempt has had to wait for a server."""
        self._wants_attempt = False
        """False if nobody needs the result of the attempt in progress."""
        self._retry_at_s = self._room_check_at_s = float("-inf")

    def take(self) -> Connection:
        """Lend a connection that the other end has not closed. Raises the error of a failed attempt."""
        with self._changed:
            while self._idle:
                if not (connection := self._idle.pop()).has_input():
                    self._lent.add(connection)
                    return connection
                connection.close()
            if not self._is_opening:
                threading.Thread(target=self._open_while_needed, name="comity-connect", daemon=True).start()
                self._is_opening = True
            self._waiters.append(waiter := _Waiter(time.monotonic(), SimpleQueue()))
            self._wants_attempt = True
            self._changed.notify()
        if isinstance(result := waiter.result.get(), Exception):
            raise result
        return result

    def give_back(self, connection: Connection, *, is_reusable: bool) -> None:
        """Take back a lent connection."""
        with self._changed:
            self._lent.remove(connection)
            is_broken = bool(self._waiters) and connection.has_input()  # Otherwise `take` checks.
            if is_reusable and not is_broken and connection not in self._retired:
                self._offer(connection)
            else:
                self._retired.discard(connection)
                connection.close()
                self._retry_at_s = float("-inf")
                self._changed.notify()

    def open_separate(self) -> Connection:
        """Open a connection for long work, unless it could take the last server from the pool's calls."""
        if self._has_queued:
            raise NoConnectionLeft("the pooler has no server to spare; enlarge its pool")
        return self._connect()

    def close_all(self) -> None:
        """Close the idle connections, and the lent ones when they come back. Later calls get new ones."""
        with self._changed:
            while self._idle:
                self._idle.pop().close()
            self._retired |= self._lent
            self._wants_attempt = bool(self._waiters)
            self._changed.notify()

    def _offer(self, connection: Connection) -> None:
        if not self._waiters:
            self._close_old()
            self._idle.append(connection)
        else:
            self._lent.add(connection)
            self._waiters.popleft().result.put(connection)

    def _close_old(self) -> None:
        while self._idle and time.monotonic() - self._idle[0].answered_s > MAX_IDLE_S:
            self._idle.popleft().close()

    @property
    def _open(self) -> list[Connection]:
        return [*self._idle, *self._lent]

    @property
    def _holds_servers(self) -> bool:
        """Whether the connections lead to a pooler that may be in session mode."""
        pooled = [each for each in self._open if each.is_pooled]
        return bool(pooled) and not any(each.shares_server for each in pooled)

    # -- the pool's thread

    def _open_while_needed(self) -> None:
        while self._wait_until_due():
            began_s = time.monotonic()
            try:
                connection = self._attempt()
            except Exception as error:  # noqa: BLE001  # The waiting calls raise it.
                self._on_failed(error, began_s)
            else:
                self._on_opened(connection)

    def _wait_until_due(self) -> bool:
        """Wait for the time of the next attempt. Return False if the thread must end instead."""
        with self._changed:
            while self._waiters or self._holds_servers:
                due_s = self._retry_at_s if self._waiters else self._room_check_at_s
                if (left_s := due_s - time.monotonic()) <= 0:
                    self._wants_attempt = bool(self._waiters)
                    return True
                self._changed.wait(left_s)
            self._is_opening = False
            return False

    def _attempt(self) -> Connection:
        """Connect, and meanwhile make way for the clients that are ahead in the pooler's queue."""
        ended, began_s = threading.Event(), time.monotonic()
        with self._changed:
            if self._holds_servers:
                turn_s = TURN_S + min(each.login_s for each in self._open)
                threading.Thread(target=self._make_way, args=(ended, turn_s), daemon=True).start()
        try:
            connection = self._connect()
        finally:
            ended.set()
        self._has_queued = time.monotonic() - began_s - connection.login_s >= TURN_S / 2
        return connection

    def _make_way(self, ended: threading.Event, turn_s: float) -> None:
        while not ended.wait(turn_s):
            with self._changed:
                self._wants_attempt |= bool(self._open)  # It replaces the connection that is closed here.
                if self._idle:
                    self._idle.popleft().close()
                elif kept := self._lent - self._retired:
                    self._retired.add(max(kept, key=lambda each: each.answered_s))

    def _on_opened(self, connection: Connection) -> None:
        with self._changed:
            for other in self._open:
                other.shares_server |= other.server_pid == connection.server_pid
            self._has_queued &= connection.is_pooled and not any(each.shares_server for each in self._open)
            self._room_check_at_s = time.monotonic() + (0 if self._has_queued else ROOM_CHECK_INTERVAL_S)
            if self._wants_attempt:
                self._offer(connection)
            else:
                connection.close()
                self._close_old()

    def _on_failed(self, error: Exception, began_s: float) -> None:
        """Fail the calls that have waited long enough. In an outage, those are all that came in time for the
        attempt.
        """
        with self._changed:
            self._close_old()
            now_s = time.monotonic()
            is_outage = not self._open and not isinstance(error, NoConnectionLeft)
            self._retry_at_s = now_s if is_outage else began_s + RETRY_S
            self._room_check_at_s = began_s + ROOM_CHECK_INTERVAL_S
            latest_s = max(now_s - FULL_SERVER_WAIT_S, began_s if is_outage else float("-inf"))
            while self._waiters and self._waiters[0].since_s <= latest_s:
                self._waiters.popleft().result.put(copy(error))
