"""Keeps a driver's idle connections for as long as its load needs them."""

from __future__ import annotations

import re
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue

from comity.protocols.engine.contract import NoConnectionLeft, Unavailable
from comity.server.external._postgresql_connection import Connection

MAX_IDLE_S = 10.0
"""A connection that has been idle for longer is closed when another one is given back."""
FULL_SERVER_WAIT_S = 1.0
"""How long calls share the open connections after the server has refused a further one."""
FULL_SERVER = re.compile("too many (clients|connections)|remaining connection slots|no more connections")
"""Matches the refusals of a full server, role, database or PgBouncer. libpq reports no SQLSTATE for them."""


class Pool:
    """Lends the most recently used connection, so that the others grow old. It is thread-safe."""

    def __init__(self, connect: Callable[[], Connection]) -> None:
        self._connect = connect
        self._lock = threading.Lock()
        self._idle = deque[Connection]()
        self._waiters = deque[SimpleQueue[Connection]]()
        self._refusal, self._refused_s = "", float("-inf")

    def take_idle(self) -> Connection | None:
        """Return an idle connection that the other end has not closed, if there is one."""
        with self._lock:
            while self._idle:
                if not (connection := self._idle.pop()).has_input():
                    return connection
                connection.close()
        return None

    def take_new(self) -> Connection:
        """Open a connection. If the server has none left, wait for one that another call gives back."""
        if time.monotonic() - self._refused_s >= FULL_SERVER_WAIT_S:
            try:
                return self._connect()
            except Unavailable as error:
                if not FULL_SERVER.search(str(error)):
                    raise
                self._refusal, self._refused_s = str(error), time.monotonic()
        return self._wait_in_line()

    def _wait_in_line(self) -> Connection:
        waiter = SimpleQueue[Connection]()
        with self._lock:
            if self._idle:
                return self._idle.pop()
            self._waiters.append(waiter)
        with suppress(Empty):
            return waiter.get(timeout=FULL_SERVER_WAIT_S)
        with self._lock:
            if not waiter.empty():
                return waiter.get()
            self._waiters.remove(waiter)
        raise NoConnectionLeft(self._refusal)

    def give_back(self, connection: Connection) -> None:
        """Take back a connection whose transaction has succeeded."""
        with self._lock:
            if self._waiters and not connection.has_input():
                self._waiters.popleft().put(connection)
                return
            while self._idle and time.monotonic() - self._idle[0].answered_s > MAX_IDLE_S:
                self._idle.popleft().close()
            self._idle.append(connection)

    def close_idle(self) -> None:
        """Close the connections that no call is using."""
        with self._lock:
            while self._idle:
                self._idle.pop().close()
