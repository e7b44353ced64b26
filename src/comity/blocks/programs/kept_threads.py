"""Notices a module that counts on a thread which has ended with its process.

A module that starts its thread on first use does not start it again, in a restarted process or a later seed.
Nothing can reset a module from outside, so the user gets a warning.
"""

from __future__ import annotations

import gc
import sys
import threading
import traceback
from types import FrameType, FunctionType, ModuleType

MAX_DEPTH = 3
MAX_OBJECTS = 200
"""How many objects at each depth behind a global variable are looked at."""
ADVICE = (
    "If the module starts it only once, it is missing after a restart and in later seeds. Start it inside "
    "the function that `cluster.start` runs, or reset the module's variables there."
)
_OPAQUE = (ModuleType, FunctionType, FrameType)


def starting_modules() -> list[str]:
    """Return the innermost modules on the caller's stack, up to this package or a pool of threads."""
    names: dict[str, None] = {}
    for frame, _ in traceback.walk_stack(None):
        name = frame.f_globals.get("__name__", "")
        if name.startswith(("concurrent.futures", "anyio")) or name == f"{__package__}.main_threads":
            break
        if name.startswith(__package__):
            if names:
                break
        elif name.partition(".")[0] not in sys.stdlib_module_names:
            names[name] = None
    return list(names)[:MAX_DEPTH]


def _leads_to(value: object, target: object) -> bool:
    level = [value]
    for _ in range(MAX_DEPTH + 1):
        if any(each is target for each in level):
            return True
        level = gc.get_referents(*(each for each in level if not issubclass(type(each), _OPAQUE)))
        del level[MAX_OBJECTS:]
    return False


def _keeper_of(target: object, modules: list[str]) -> str | None:
    for module in modules:
        for name, value in list(getattr(sys.modules.get(module), "__dict__", {}).items()):
            if not name.startswith("__") and _leads_to(value, target):
                return f"{module}.{name}"
    return None


class KeptThreads:
    """Remembers such threads from run to run, as the modules do. It knows each by who started it."""

    def __init__(self) -> None:
        self._dead: dict[tuple[str, ...], str] = {}

    def started(self, modules: list[str]) -> None:
        """Note that these modules have started a thread, and so may have replaced a dead one."""
        self._dead.pop(tuple(modules), None)

    def killed(self, thread: threading.Thread, awaited: object, modules: list[str]) -> str | None:
        """Remember a thread if a module keeps it or its queue. Return a warning in the first case."""
        if tuple(modules) in self._dead:
            return None
        if keeper := _keeper_of(thread, modules):
            warning = self._dead[tuple(modules)] = (
                f"{keeper} keeps a thread that has ended with its process. {ADVICE}"
            )
            return warning
        if awaited is not None and (keeper := _keeper_of(awaited, modules)):
            self._dead[tuple(modules)] = (
                f"A thread that waited for {keeper} has ended with its process. {ADVICE}"
            )
        return None

    def notes(self) -> list[str]:
        """Describe the threads that have not been started again."""
        return list(self._dead.values())


KEPT_THREADS = KeptThreads()
