"""Notices a module that counts on a thread which has ended with its process.

A module that starts its thread on first use does not start it again, in a restarted process or a later seed.
Nothing can reset a module from outside, so a run fails in which the same function does without it.
"""

import gc
import sys
import threading
import traceback
import weakref
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from types import FrameType, FunctionType, ModuleType

from comity.blocks.programs.core.frames import is_own_file
from comity.blocks.programs.imports.modules import is_installed

MAX_DEPTH = 3
MAX_OBJECTS = 200
"""How many objects at each depth behind a global variable are looked at."""
ADVICE = (
    "If the module starts it only once, it is missing after a restart and in later seeds. Start the process "
    'by name, as in start("package.module:function"), or the thread inside the function that it runs.'
)
_OPAQUE = (ModuleType, FunctionType, FrameType)


def starting_modules() -> list[str]:
    """Return the innermost modules on the caller's stack, up to this package or a pool of threads."""
    names: dict[str, None] = {}
    for frame, _ in traceback.walk_stack(None):
        name = frame.f_globals.get("__name__", "")
        if name.startswith(("concurrent.futures", "anyio")):
            break
        if is_own_file(frame.f_code.co_filename):
            if names or name.endswith(".main_threads"):
                break
        elif name.partition(".")[0] not in sys.stdlib_module_names:
            names[name] = None
    return list(names)[:MAX_DEPTH]


def calling_modules(intended: Collection[str]) -> list[str]:
    """Return the program's modules on the caller's stack, without the packages that are `intended`."""
    ignored = sys.stdlib_module_names | {"comity", *intended}
    files = {
        frame.f_globals.get("__name__", ""): frame.f_code.co_filename
        for frame, _ in traceback.walk_stack(None)
    }
    return [
        it for it, path in files.items() if it.partition(".")[0] not in ignored and not is_installed(path)
    ]


def _leads_to(value: object, target: object) -> bool:
    level = [value]
    for _ in range(MAX_DEPTH + 1):
        if any(each is target for each in level):
            return True
        level = gc.get_referents(*(each for each in level if not issubclass(type(each), _OPAQUE)))
        del level[MAX_OBJECTS:]
    return False


def keeper_of(target: object, modules: Iterable[str]) -> str | None:
    """Return the name of a global variable of these modules that leads to an object."""
    for module in modules:
        for name, value in list(getattr(sys.modules.get(module), "__dict__", {}).items()):
            if not name.startswith("__") and _leads_to(value, target):
                return f"{module}.{name}"
    return None


@dataclass
class Origin:
    """The origin of a thread."""

    modules: tuple[str, ...]
    function: str
    """That of its process."""
    life_count: int
    """How many lives had run that function. Later ones lack the thread."""


@dataclass
class _Dead:
    keeper: str
    """The variable that keeps the thread, or else its queue."""
    thread: weakref.ref[threading.Thread] | None
    origin: Origin

    def describe(self) -> str:
        if self.thread is None:
            return f"A thread that waited for {self.keeper} has ended with its process. {ADVICE}"
        return f"{self.keeper} keeps a thread that has ended with its process. {ADVICE}"


class KeptThreads:
    """Remembers such threads from run to run, as the modules do. It knows each by who started it."""

    def __init__(self) -> None:
        self._dead: dict[tuple[str, ...], _Dead] = {}
        self._life_counts: Counter[str] = Counter()

    def note_life(self, function: str) -> None:
        """Note that a life begins to run a function."""
        self._life_counts[function] += 1

    def started(self, modules: list[str], function: str) -> Origin:
        """Note that these modules have started a thread, and so may have replaced a dead one."""
        self._dead.pop(tuple(modules), None)
        return Origin(tuple(modules), function, self._life_counts[function])

    def killed(self, thread: threading.Thread, awaited: object, origin: Origin) -> None:
        """Remember a thread if a module keeps it or its queue."""
        if origin.modules in self._dead:
            return
        if keeper := keeper_of(thread, origin.modules):
            self._dead[origin.modules] = _Dead(keeper, weakref.ref(thread), origin)
        elif awaited is not None and (keeper := keeper_of(awaited, origin.modules)):
            self._dead[origin.modules] = _Dead(keeper, None, origin)

    def error(self, intended: Collection[str]) -> RuntimeError | None:
        """At a run's end, return the error for a life that has done without a thread that a module keeps."""
        error = None
        for dead in self._dead.values():
            origin, thread = dead.origin, dead.thread and dead.thread()
            life_count = self._life_counts[origin.function]
            is_missed = life_count > origin.life_count and dead.keeper.partition(".")[0] not in intended
            if is_missed and thread and keeper_of(thread, origin.modules):
                error = RuntimeError(dead.describe())
            origin.life_count = life_count
        return error

    def notes(self) -> list[str]:
        """Describe the threads that have not been started again."""
        return [dead.describe() for dead in self._dead.values()]


KEPT_THREADS = KeptThreads()
