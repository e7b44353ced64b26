"""A lock that does not stop its owner from being copied, pickled or used in a forked child."""

import os
import threading

_RENEWAL_LOCKS: dict[int, threading.RLock] = {}
"""By process ID, so that no child waits for a thread of its parent."""


class CopyableLock:
    """A reentrant lock. A deep copy or an unpickled one is a new lock that no thread holds."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._creator_pid = self._lock_pid = os.getpid()

    def reject_if_inherited(self, node: object) -> None:
        """Raise `RuntimeError` in a forked child, where the owner's ID may not be unique."""
        if self._creator_pid != os.getpid():
            raise RuntimeError(
                f"the node ID {node!r} was inherited in a fork, so another process may use it too; "
                "create the object after the fork, with an ID of its own"
            )

    def __enter__(self) -> None:
        if self._lock_pid != (pid := os.getpid()):  # Its holder may not exist in this process.
            with _RENEWAL_LOCKS.setdefault(pid, threading.RLock()):
                if self._lock_pid != pid:
                    self._lock, self._lock_pid = threading.RLock(), pid
        self._lock.acquire()

    def __exit__(self, *error: object) -> None:
        try:
            self._lock.release()
        except RuntimeError:
            if self._creator_pid == self._lock_pid:  # Otherwise the block began before the fork.
                raise

    def __reduce__(self) -> tuple[type[CopyableLock], tuple[()]]:
        return CopyableLock, ()
