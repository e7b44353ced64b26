"""A lock that does not stop its owner from being copied, pickled or used in a forked child."""

from __future__ import annotations

import threading
import warnings

from comity.system.forks import after_fork


class CopyableLock:
    """A reentrant lock. A deep copy or an unpickled one is a new lock that no thread holds."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._is_inherited = False
        after_fork(self, CopyableLock._forget_parent)

    def _forget_parent(self) -> None:
        self._is_inherited = True
        if self._lock.acquire(blocking=False):
            self._lock.release()
        else:  # Its holder does not exist in this process.
            self._lock = threading.RLock()

    def warn_if_inherited(self, node: object) -> None:
        """Warn in a forked child that the owner's ID may not be unique. It is, if only this child uses it."""
        if self._is_inherited:
            warnings.warn(
                f"the node ID {node!r} was inherited in a fork, so another process may use it too; "
                "create the object after the fork, with an ID of its own",
                RuntimeWarning,
                stacklevel=3,
            )

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *error: object) -> None:
        self._lock.release()

    def __reduce__(self) -> tuple[type[CopyableLock], tuple[()]]:
        return CopyableLock, ()
