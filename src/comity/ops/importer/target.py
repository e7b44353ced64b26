"""Writes imported keys to the target server, in pipelines over several connections."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from comity.store.rdb.crc64 import crc64

WORKERS = 4
MAX_VALUE_BYTES = 100 << 20
"""The maximum size of a serialized value. It is the default of `proto-max-bulk-len`."""
ZERO_CHECKSUM = b"\0" * 8
"""An all-zero DUMP checksum, which comity accepts without verifying it."""

Item = tuple[bytes, int, bytes]
"""A key, its expiry in Unix milliseconds (0 for none), and its value in DUMP format."""


@dataclass
class Target:
    """The import's destination. Up to one thread per client may call `restore` at a time."""

    clients: list[Any]
    rejected: dict[bytes, str] = field(default_factory=dict)
    """The error message for each key that could not be imported."""
    needs_checksums: bool | None = None
    """Whether the server requires checksums, as Redis does. None until the first `restore`."""
    _idle_clients: list[Any] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def __post_init__(self) -> None:
        self._idle_clients = list(self.clients)

    def restore(self, items: Sequence[Item]) -> list[bytes]:
        """Write the items with RESTORE, replacing existing keys. Return the keys that were written."""
        with self._lock:
            client = self._idle_clients.pop()
        try:
            if self.needs_checksums is None:
                self.needs_checksums = "comity_version" not in client.info("server")
            with client.pipeline(transaction=False) as pipe:
                sent = []
                for key, expires_ms, dump in items:
                    if len(dump) > MAX_VALUE_BYTES:
                        self.rejected[key] = (
                            f"value too large: {len(dump):,} bytes (limit {MAX_VALUE_BYTES:,})"
                        )
                        continue
                    data = dump[:-8] + ZERO_CHECKSUM
                    if self.needs_checksums:
                        data = dump if any(dump[-8:]) else dump[:-8] + crc64(dump[:-8]).to_bytes(8, "little")
                    pipe.execute_command("RESTORE", key, expires_ms, data, "REPLACE", "ABSTTL")
                    sent.append(key)
                answers = pipe.execute(raise_on_error=False)
        finally:
            with self._lock:
                self._idle_clients.append(client)
        kept = []
        for key, answer in zip(sent, answers, strict=True):
            if isinstance(answer, Exception):
                self.rejected[key] = str(answer)
            else:
                self.rejected.pop(key, None)
                kept.append(key)
        return kept
