"""Fails a run in which a variable of a module joins processes that share the test's modules.

That is so if two lives change it, or if one does and another runs the same function, and so reads it.
Tests' modules collect results, and libraries fill caches, so neither is watched.
"""

import gc
import operator
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator
from functools import partial
from types import ModuleType
from typing import Any

from comity.blocks.programs.imports.modules import is_installed
from comity.blocks.programs.process.lives import Life

MAX_ITEMS = 200
"""Of a larger container, only the length is watched."""
MAX_DEPTH = 3
_CONTAINERS = (dict, list, set, deque)
_OURS = sys.stdlib_module_names | {"comity", "comity_selftest", "__main__"}


def _is_the_programs(name: str, module: object) -> bool:
    if name.partition(".")[0] in _OURS or type(module) is not ModuleType:
        return False
    path = vars(module).get("__file__") or ""
    if not path or is_installed(path):
        return False
    return not any(it.startswith(("test", "conftest")) or it.endswith("_test") for it in name.split("."))


def function_of(work: object) -> str:
    """Return what the processes that run one function have in common."""
    while type(work) is partial:
        work = work.func
    code = getattr(work, "__code__", None)
    return repr(type(work)) if code is None else f"{code.co_filename}:{code.co_firstlineno}:{code.co_name}"


class _Snapshot:
    """The items of some containers. The comparison runs in C, because each switch of processes needs one."""

    def __init__(self, containers: list[Any], large: list[Any]) -> None:
        self._containers, self._large = containers, large
        self._items, self._lengths = gc.get_referents(*containers), list(map(len, large))

    def has_changed(self) -> bool:
        items = gc.get_referents(*self._containers)
        return (
            len(items) != len(self._items)
            or not all(map(operator.is_, items, self._items))
            or list(map(len, self._large)) != self._lengths
        )


class _Module:
    """The variables of one module, as they were when it was last looked at."""

    def __init__(self, module: ModuleType, is_watched: Callable[[object], bool]) -> None:
        self._is_watched = is_watched
        self._values = {key: value for key, value in vars(module).items() if not key.startswith("__")}
        self._insides: dict[str, _Snapshot] = {}
        self.module, every, every_large = module, [vars(module)], []
        for key, value in self._values.items():
            if found := list(self._containers(value, MAX_DEPTH)):
                small = [each for each in found if len(each) <= MAX_ITEMS]
                large = [each for each in found if len(each) > MAX_ITEMS]
                self._insides[key] = _Snapshot(small, large)
                every += small
                every_large += large
        self.whole = _Snapshot(every, every_large)

    def _containers(self, value: Any, depth: int) -> Iterator[Any]:
        """Yield those in a value. `isinstance` would evaluate a lazy proxy."""
        kind = type(value)
        if not depth or not self._is_watched(value):
            return
        if kind is type:
            inner = [each for key, each in vars(value).items() if not key.startswith("__")]
        elif issubclass(kind, _CONTAINERS):
            yield value
            inner = gc.get_referents(value) if len(value) <= MAX_ITEMS else []
        else:
            yield (attributes := object.__getattribute__(value, "__dict__"))
            inner = list(attributes.values())
        for each in inner:
            yield from self._containers(each, depth - 1)

    def changed_names(self) -> Iterator[str]:
        for key, value in list(vars(self.module).items()):
            if key.startswith("__") or type(value) is ModuleType:
                continue
            is_same = key in self._values and self._values[key] is value
            if not is_same or (key in self._insides and self._insides[key].has_changed()):
                yield key


class SharedState:
    """Knows which life has changed which variable of the program's modules."""

    def __init__(self) -> None:
        self._modules: dict[str, _Module] = {}
        self._names: set[str] = set()
        self._seen: set[str] = set()
        self._arguments: dict[int, object] = {}
        """What the test passes to its processes, and so shares on purpose."""
        self._sharing: dict[Life, None] = {}
        self._writers: dict[str, dict[Life, None]] = defaultdict(dict)
        self._running: Life | None = None

    def add(self, life: Life, work: object) -> None:
        """Watch a life that runs a callable. The test's modules must be in `sys.modules`."""
        self._sharing[life] = None
        self.note_changes()
        arguments = {id(each): each for each in getattr(work, "args", ())}
        is_watched = any(key not in self._arguments and self._is_watched(it) for key, it in arguments.items())
        self._arguments |= arguments
        if is_watched:
            self._look_at(self._modules)
        self.note_imports()

    def switch_to(self, life: Life | None) -> Life | None:
        """Note whose code runs from now on, and return whose has run."""
        before = self._running
        if life is not before:
            if before in self._sharing or life in self._sharing:
                self.note_changes()
            self._running = life
        return before

    def note_changes(self) -> None:
        """Ascribe what has changed to the life that is running."""
        changed = [name for name, module in self._modules.items() if module.whole.has_changed()]
        if self._running is not None and self._running in self._sharing:
            for name in changed:
                for key in self._modules[name].changed_names():
                    self._writers[f"{name}.{key}"][self._running] = None
        self._look_at(changed)

    def note_imports(self) -> None:
        """Watch new modules. What their import has changed, as in a registry, is no process's doing."""
        if self._sharing and len(sys.modules) != len(self._seen):
            new = [
                name for name in sys.modules.keys() - self._seen if _is_the_programs(name, sys.modules[name])
            ]
            self._seen = set(sys.modules)
            self._names.update(new)
            self._look_at([name for name, module in self._modules.items() if module.whole.has_changed()])
            self._modules |= {name: _Module(sys.modules[name], self._is_watched) for name in new}

    def _look_at(self, names: Collection[str]) -> None:
        for name in names:
            self._modules[name] = _Module(self._modules[name].module, self._is_watched)

    def _is_watched(self, value: Any) -> bool:
        """Return whether it is a container, or one of the program's plain classes or their objects."""
        kind = type(value)
        if id(value) in self._arguments:
            return False
        if kind is type:
            return value.__module__ in self._names
        if issubclass(kind, _CONTAINERS):
            return kind.__module__ in ("builtins", "collections")
        return type(kind) is type and kind.__module__ in self._names and "__dict__" in dir(kind)

    def error(self, intended: Collection[str]) -> RuntimeError | None:
        """Return the error for the variables that join processes, outside the `intended` packages."""
        self.switch_to(None)
        joined = {}
        for name, writers in sorted(self._writers.items()):
            functions = {life.function for life in writers}
            lives = [life for life in self._sharing if life.function in functions]
            if len(lives) > 1 and name.partition(".")[0] not in intended:
                joined[name] = lives
        if not joined:
            return None
        first = next(iter(joined))
        processes = list(dict.fromkeys(life.machine.name for life in joined[first]))
        who = " and ".join(processes) if len(processes) > 1 else f"the lives of {processes[0]}"
        return RuntimeError(
            f"{', '.join(joined)} changed while {who} shared it, but real processes each have their own. "
            'Start them by name, as in start("package.module:function"), or pass '
            f"share=[{first.partition('.')[0]!r}] if the test means it"
        )
