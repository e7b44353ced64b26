"""A lock that does not stop its owner from being copied or pickled."""

from __future__ import annotations

import threading


class CopyableLock:
    """A reentrant lock. A deep copy or an unpickled one is a new lock that no thread holds."""

    def __init__(self) -> None:
        self._lock = threading.RLock()

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *error: object) -> None:
        self._lock.release()

    def __reduce__(self) -> tuple[type[CopyableLock], tuple[()]]:
        return CopyableLock, ()
