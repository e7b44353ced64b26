"""Learns from keyspace notifications which keys change on a source, so that a pass need not read them all."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import redis

from comity.ops.importer.connection import BulkConnection, connection_pool, is_error

SETTING = b"notify-keyspace-events"
"""The server setting that enables keyspace notifications."""
LISTEN_S = 0.1
"""How long the listener blocks at a time, and how long `drain` waits for notifications in transit."""
MAX_TRACKED_KEYS = 100_000
"""Once this many keys have changed on a server, the next pass reads all keys."""


class ChangeTracker:
    """Tracks the changes on one server. Notifications omit some changes, such as FLUSHDB and XACK."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._connection = BulkConnection(options)
        self._subscription = redis.Redis(connection_pool=connection_pool(options)).pubsub()
        self._changed_keys: set[tuple[int, bytes]] = set()
        self._lock = threading.Lock()
        self._original_setting: bytes | None = None
        """The value of `SETTING` to restore, or None if it has not been changed."""
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._listen, daemon=True)

    def start(self) -> None:
        """Enable notifications and subscribe to them, if the server permits both."""
        with suppress(redis.RedisError):
            before = self._connection.setting(SETTING)
            if before is None or is_error(self._connection.call(b"CONFIG", b"SET", SETTING, before + b"EA")):
                return
            self._original_setting = before
            self._subscription.psubscribe("__keyevent@*")
            if self._subscription.get_message(timeout=5) is not None:
                self._thread.start()

    def drain(self) -> set[tuple[int, bytes]] | None:
        """Return the (database, key) pairs that changed since the last call, or None if they are
        not known.
        """
        if not self._thread.is_alive():
            return None
        time.sleep(LISTEN_S)  # Wait for the notifications of writes that preceded this call.
        with self._lock:
            keys, self._changed_keys = self._changed_keys, set()
        return keys if len(keys) < MAX_TRACKED_KEYS else None

    def close(self) -> None:
        """Unsubscribe and restore the server's setting."""
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join()
        self._subscription.close()
        self._connection.close()  # The server may have closed it for being idle.
        if self._original_setting is not None:
            with suppress(redis.RedisError):
                self._connection.call(b"CONFIG", b"SET", SETTING, self._original_setting)
        self._connection.close()

    def _listen(self) -> None:
        with suppress(redis.RedisError, OSError):
            while not self._stop.is_set():
                message = self._subscription.get_message(timeout=LISTEN_S)
                if message is None or message["type"] != "pmessage":
                    continue
                database = message["channel"].partition(b"@")[2].partition(b"__")[0]
                with self._lock:
                    if database.isdigit() and len(self._changed_keys) < MAX_TRACKED_KEYS:
                        self._changed_keys.add((int(database), message["data"]))
