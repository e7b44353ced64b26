"""What the library's objects do in a forked child, which has the parent's memory and none of its threads.

Each object with a thread, a lock, a descriptor or a unique ID follows one of two rules:

- It starts afresh in the child, with `after_fork`. That costs memory, and time in every fork, so values such
  as clocks and CRDTs compare process IDs when they are used instead.
- It stays with the parent, and has a `HomeProcess`. In the child its calls raise before they take any lock,
  and closing it does nothing. It closes its lock files with `after_fork`, and passes its sockets to
  `keep_from_children`.
"""

import ctypes
import os
import sys
import weakref
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any

_resets: dict[tuple[int, Callable[[Any], object]], weakref.ref[Any]] = {}
_kept: dict[int, tuple[int, int]] = {}
"""The device and inode of each descriptor, which tell whether its number has been reused."""


class HomeProcess:
    """The process that created an object. `what` names the object in the error, as in "this copy"."""

    def __init__(self, what: str, advice: str = "create one after the fork") -> None:
        self.message = f"{what} runs in the parent process; {advice}"
        self._pid = os.getpid()

    @property
    def is_inherited(self) -> bool:
        """Whether the caller is a forked child of that process."""
        return self._pid != os.getpid()

    def check(self) -> None:
        """Raise `RuntimeError` in a forked child."""
        if self.is_inherited:
            raise RuntimeError(self.message)


def after_fork[T](owner: T, reset: Callable[[T], object]) -> None:
    """Have each forked child call `reset(owner)`, while `owner` exists. `reset` must take no lock."""
    key, forget = (id(owner), reset), _resets.pop
    _resets[key] = weakref.ref(owner, lambda _: forget(key, None))


def keep_from_children(descriptor: int) -> None:
    """Have each forked child give up a socket, so that it ends with this process.

    Never pass a file: a later one can have both its number and its inode.
    """
    with suppress(OSError):  # A connection may have been closed already.
        status = os.fstat(descriptor)
        if status.st_ino:  # Some systems do not number their sockets.
            _kept[descriptor] = status.st_dev, status.st_ino


def never_destroy(inherited: object) -> None:
    """Keep an object even through the interpreter's exit, because its destructor would harm the parent."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(inherited))


def has_green_threads() -> bool:
    """Return whether gevent has replaced threads, as it does after the fork in a web server's worker."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def _give_up_descriptors() -> None:
    """Replace each by the null device. Its number stays taken, because its owner may still close it."""
    with open(os.devnull, "r+b", buffering=0) as null:
        while _kept:
            descriptor, identity = _kept.popitem()
            with suppress(OSError):  # It has been closed.
                status = os.fstat(descriptor)
                if (status.st_dev, status.st_ino) == identity:
                    os.dup2(null.fileno(), descriptor, inheritable=False)


def _enter_child() -> None:
    with ExitStack() as steps:  # One that fails does not stop the others. The last runs first.
        for (_, reset), reference in reversed(_resets.copy().items()):
            if (owner := reference()) is not None:
                steps.callback(reset, owner)
        if _kept:
            steps.callback(_give_up_descriptors)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_enter_child)
