"""Learns from keyspace notifications which keys change on a source, so that a pass need not read them all."""

import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import redis

from comity.client.errors import reply_code
from comity.ops.transfer.connection import BulkConnection, connection_pool, is_error

SETTING = b"notify-keyspace-events"
"""The server setting that enables keyspace notifications."""
LISTEN_S = 0.1
"""How long the listener blocks at a time."""
MAX_TRACKED_KEYS = 100_000
"""Changes of further keys on a server are left to the next scan."""
RESTORE_TIMEOUT_S, RESTORE_PAUSE_S = 10.0, 0.1
"""How long restoring the setting waits for a server that is busy or silent, and between its attempts."""


class ChangeTracker:
    """Tracks the changes on one server. Notifications omit some changes, such as FLUSHDB and XACK."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._connection = BulkConnection({**options, "socket_timeout": RESTORE_TIMEOUT_S})
        self._address = options.get("path") or f"{options.get('host')}:{options.get('port')}"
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
            if before is None:
                return
            is_in_use = bool(before) and self._has_subscribers()
            self._subscription.psubscribe("__keyevent@*")
            if self._subscription.get_message(timeout=5) is None:
                return
            self._thread.start()
            # A setting that has these flags may be another import's to restore.
            if not is_in_use and not set(before) >= set(b"EA"):
                self._original_setting = before  # Noted first, because a signal can arrive during the call.
                if is_error(self._connection.call(b"CONFIG", b"SET", SETTING, before + b"EA")):
                    self._original_setting = None

    @property
    def is_lost(self) -> bool:
        """Whether the subscription began and has ended."""
        return self._thread.ident is not None and not self._thread.is_alive()

    def drain(self) -> set[tuple[int, bytes]]:
        """Return the (database, key) pairs that notifications have named since the last call."""
        with self._lock:
            keys, self._changed_keys = self._changed_keys, set()
        return keys

    def close(self) -> None:
        """Unsubscribe and restore the server's setting."""
        self._stop.set()
        original, self._original_setting = self._original_setting, None
        if original is not None and (failure := self._restore(original)):
            sys.stderr.write(
                f"warning: cannot restore a setting of {self._address} ({failure}); unless that server has "
                f'restarted, run CONFIG SET {SETTING.decode()} "{original.decode()}" there\n'
            )
        self._connection.close()
        if self._thread.is_alive():
            self._thread.join()
        self._subscription.close()

    def _has_subscribers(self) -> bool:
        """Return whether other clients may be listening, which would get events that they do not expect."""
        questions = [(b"PUBSUB", b"NUMPAT"), (b"PUBSUB", b"CHANNELS", b"__key*")]
        return any(self._connection.pipeline(questions))

    def _restore(self, original: bytes) -> str:
        """Restore the setting, unless an operator has changed it again. Return why that failed, or ""."""
        deadline = time.monotonic() + RESTORE_TIMEOUT_S
        while True:
            self._connection.close()  # The server may have closed it for being idle.
            try:
                current = self._connection.setting(SETTING)
                if current is not None and not set(b"EA") <= set(current) <= set(original + b"EA"):
                    return ""
                reply = self._connection.call(b"CONFIG", b"SET", SETTING, original)
            except redis.RedisError as error:
                reply = error
            if not isinstance(reply, redis.RedisError):
                return ""
            if reply_code(reply) != "BUSY" or time.monotonic() > deadline:
                return str(reply)
            time.sleep(RESTORE_PAUSE_S)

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
