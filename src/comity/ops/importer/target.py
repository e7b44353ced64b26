"""The cluster that values come into: by several connections, many at a time."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from comity.store.rdb.crc64 import crc64

WORKERS = 4
MOST_BYTES = 15 << 20
"""Of a value: a request of a cluster has at most 16 MB."""
UNCHECKED = b"\0" * 8
"""In place of a checksum: what has come here needs none."""

Item = tuple[bytes, int, bytes]
"""(key, when it expires, its value as DUMP gives it)."""


@dataclass
class Target:
    """Takes values, from any thread."""

    clients: list[Any]
    refused: dict[bytes, str] = field(default_factory=dict)
    """Why keys are not there."""
    checked: bool | None = None
    """Whether it wants checksums: a Redis does. None until it was asked."""
    _free: list[Any] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def __post_init__(self) -> None:
        self._free = list(self.clients)

    def restore(self, items: Sequence[Item]) -> list[bytes]:
        """Keep these, in place of what is there; the keys that are."""
        with self._lock:
            client = self._free.pop()
        try:
            if self.checked is None:
                self.checked = "comity_version" not in client.info("server")
            with client.pipeline(transaction=False) as pipe:
                sent = []
                for key, expires_ms, dump in items:
                    if len(dump) > MOST_BYTES:
                        self.refused[key] = f"value too large: {len(dump):,} bytes (limit {MOST_BYTES:,})"
                        continue
                    data = dump[:-8] + UNCHECKED
                    if self.checked:
                        data = dump if any(dump[-8:]) else dump[:-8] + crc64(dump[:-8]).to_bytes(8, "little")
                    pipe.execute_command("RESTORE", key, expires_ms, data, "REPLACE", "ABSTTL")
                    sent.append(key)
                answers = pipe.execute(raise_on_error=False)
        finally:
            with self._lock:
                self._free.append(client)
        kept = []
        for key, answer in zip(sent, answers, strict=True):
            if isinstance(answer, Exception):
                self.refused[key] = str(answer)
            else:
                self.refused.pop(key, None)
                kept.append(key)
        return kept
