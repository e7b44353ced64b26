"""Gives each life of a process that is started by name its own modules, as a new interpreter has.

Only one process runs at a time, so `sys.modules` and a few other globals are exchanged around each of its
callbacks and turns. Its imports run inside the simulation. Shared packages are lent by the test's table.
"""

import atexit
import builtins
import gc
import os
import socket
import sys
import threading
import time
import warnings
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from importlib.machinery import EXTENSION_SUFFIXES, PathFinder, SourceFileLoader
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple
from weakref import WeakSet

from comity.blocks.programs.core import hooks
from comity.blocks.programs.core.substitutes import Substitutes
from comity.blocks.programs.imports.addresses import numbered_ident, start_numbering, without_addresses
from comity.blocks.programs.imports.own_streams import OwnStream

_ALWAYS_SHARED = (sys.stdlib_module_names - {"logging", "multiprocessing"}) | {
    *("comity", "anyio", "sniffio"),  # The simulation has hooks in these.
    "redis",  # comity's client raises its errors.
    "typing_extensions",  # Compiled packages compare its objects by identity.
    *("pytest", "_pytest", "pluggy", "coverage", "pydevd"),
}
_GLOBALS = (
    *((sys, name) for name in ("argv", "path", "meta_path", "stdin", "stdout", "stderr", "excepthook")),
    *((threading, name) for name in ("excepthook", "get_ident")),
    *((warnings, name) for name in ("filters", "showwarning")),
    *hooks.PROCESS_GLOBALS,
)
FIRST_PID = 5_000_000
"""No real process has such an ID, so a signal for it reaches none."""
IS_COMPILED: dict[str, bool] = {}
"""Whether each installed package contains an extension module. Many of those can be loaded only once."""


def is_installed(path: str) -> bool:
    """Return whether a file is a third party's."""
    return "site-packages" in path or "dist-packages" in path


def _is_compiled(package: str) -> bool:
    if package not in IS_COMPILED:
        if (spec := PathFinder.find_spec(package)) is None:
            return False
        folders = [each for each in spec.submodule_search_locations or () if is_installed(each)]
        files = (name for folder in folders for _, _, names in os.walk(folder) for name in names)
        suffixes = tuple(EXTENSION_SUFFIXES)
        IS_COMPILED[package] = (spec.origin or "").endswith(suffixes) or any(
            name.endswith(suffixes) for name in files
        )
    return IS_COMPILED[package]


@dataclass(frozen=True)
class Launch:
    """What each life of a process begins with."""

    argv: Sequence[str]
    env: Mapping[str, str]
    """What it has beyond the test's environment."""
    folder: str
    path: Sequence[str]
    """Where it looks for modules before the test's `sys.path`."""
    shared: Collection[str]
    """The packages that it takes from the test, beyond those that all do."""
    package: str
    """The one that it runs, which is its own even if that has compiled code."""


class _Settings(NamedTuple):
    """What a process keeps outside Python's variables."""

    folder: str
    time_zone: str | None
    socket_timeout_s: float | None

    @classmethod
    def read(cls) -> _Settings:
        try:
            folder = os.getcwd()
        except FileNotFoundError:
            folder = ""
        return cls(folder, os.environ.get("TZ"), socket.getdefaulttimeout())

    def replace(self, old: _Settings) -> None:
        if self.folder != old.folder:
            with suppress(FileNotFoundError):
                os.chdir(self.folder)
        if self.time_zone != old.time_zone:
            if self.time_zone is None:
                os.unsetenv("TZ")
            else:
                os.putenv("TZ", self.time_zone)
            time.tzset()
        socket.setdefaulttimeout(self.socket_timeout_s)


def _restore_later(substitutes: Substitutes) -> None:
    """Undo at the run's end what a program sets for its whole interpreter, as a daemon does."""
    os.umask(mask := os.umask(0o077))
    substitutes.callback(os.umask, mask)
    substitutes.callback(sys.setrecursionlimit, sys.getrecursionlimit())
    substitutes.callback(gc.set_threshold, *gc.get_threshold())
    for name in ("unraisablehook", "dont_write_bytecode"):
        substitutes.callback(setattr, sys, name, getattr(sys, name))


class Table:
    """The modules and globals of one life, or of the test. They are stored here while it does not run."""

    def __init__(self, shared: Collection[str] = (), private: str = "") -> None:
        self.modules: dict[str, Any] = {}
        self.values: list[Any] = []
        self.settings = _Settings("", None, None)
        self.builtins: dict[str, Any] = {}
        """What a life has added to `builtins` or replaced there. The test's table has all of its own."""
        self.pid = 0
        self.exit_calls: list[partial[object]] = []
        self._shared, self._private = shared, private

    def shares(self, name: str) -> bool:
        """Return whether a module is the test's. That does not depend on what has been imported so far."""
        package = name.partition(".")[0]
        if package in _ALWAYS_SHARED or package in self._shared:
            return True
        return package != self._private and _is_compiled(package)


class Tables:
    """Knows whose modules are in `sys.modules`."""

    def __init__(self) -> None:
        self.current = self.host = Table()
        self.watchers: list[Callable[[], None]] = []
        """Each is called after each import."""
        self.made: list[Table] = []
        """They last until the run ends, because freeing one would run the finalizers of a dead process."""

    def new(self, launch: Launch) -> Table:
        """Return the table of a new life."""
        table, before = Table(launch.shared, launch.package), self.switch(self.host)
        table.modules = {
            name: module for name, module in sys.modules.items() if name.partition(".")[0] in _ALWAYS_SHARED
        }
        table.pid = FIRST_PID + len(self.made)
        table.modules["__main__"] = ModuleType("__main__")
        table.values = [getattr(*each) for each in _GLOBALS]
        table.settings = _Settings(launch.folder, launch.env.get("TZ", os.environ.get("TZ")), None)
        self.switch(table)
        sys.argv, sys.path, sys.meta_path = list(launch.argv), [*launch.path, *sys.path], list(sys.meta_path)
        vars(threading)["get_ident"], vars(warnings)["filters"] = numbered_ident, list(warnings.filters)
        sys.stdout, sys.stderr = (each and OwnStream(each) for each in (sys.stdout, sys.stderr))
        hooks.separate_globals(launch.env)
        self.switch(before)
        self.made.append(table)
        return table

    def switch(self, table: Table) -> Table:
        """Make a table the current one, and return the previous one."""
        before, self.current = self.current, table
        if table is not before:
            before.modules, before.values = sys.modules.copy(), [getattr(*each) for each in _GLOBALS]
            before.settings = _Settings.read()
            if table.settings != before.settings:
                table.settings.replace(before.settings)
            hooks.refill(sys.modules, table.modules)
            for (owner, name), value in zip(_GLOBALS, table.values, strict=True):
                setattr(owner, name, value)
            self._switch_builtins(before, table)
        return before

    def _switch_builtins(self, before: Table, table: Table) -> None:
        """Change only the names that differ. Those that no program can spell belong to `addresses`."""
        names, tests = vars(builtins), self.host.builtins
        if before is self.host:
            self.host.builtins = names.copy()
        else:
            before.builtins = {
                name: it for name, it in names.items() if tests.get(name, self) is not it and " " not in name
            }
            for name in before.builtins.keys() - tests.keys():
                del names[name]
            names.update(tests)
        if table is not self.host:
            names.update(table.builtins)

    def adapt(
        self,
        substitutes: Substitutes,
        module: str,
        owner: str,
        name: str,
        wrap: Callable[[Any], Any],
        *,
        also_shared: bool = True,
    ) -> None:
        """Replace an attribute of the class `owner` in each copy of a module, as soon as that is imported.

        Unlike `Substitutes.replace`, this applies to all threads, and keeps no life's copy alive.
        """
        adapted: WeakSet[type] = WeakSet()

        def watch() -> None:
            kind = getattr(sys.modules.get(module), "__dict__", {}).get(owner)
            if isinstance(kind, type) and kind not in adapted:
                adapted.add(kind)
                real, is_shared = vars(kind)[name], self.current is self.host or self.current.shares(module)
                if is_shared:
                    substitutes.callback(setattr, kind, name, real)
                if also_shared or not is_shared:
                    setattr(kind, name, wrap(real))

        self.watchers.append(watch)
        watch()

    def load(self, outside: Callable[..., Any], real: Callable[..., Any], name: str, *args: Any) -> Any:
        """Import a module. `outside` imports one for the test, outside the simulation."""
        if self.current is self.host:
            module = outside(real, name, *args)
        elif name in sys.modules or not self.current.shares(name):
            module = real(name, *args)
        else:
            module = self._lend(outside, real, name, *args)
        for watcher in self.watchers:
            watcher()
        return module

    def _lend(self, outside: Callable[..., Any], real: Callable[..., Any], name: str, *args: Any) -> Any:
        table = self.switch(self.host)
        try:
            module, package = outside(real, name, *args), name.partition(".")[0]
            table.modules |= {key: it for key, it in sys.modules.items() if key.partition(".")[0] == package}
            return module
        finally:
            self.switch(table)

    def install(self, substitutes: Substitutes) -> None:
        """Keep what such a process registers out of the real one."""

        def set_variable(real: Callable[..., None], name: str | bytes, /, *value: str | bytes) -> None:
            if self.current is self.host or name in ("TZ", b"TZ"):  # `time.tzset` reads the real one.
                real(name, *value)

        codes: dict[object, CodeType] = {}  # Code is immutable, so all lives of a run can share it.

        def get_code(real: Callable[..., CodeType], loader: SourceFileLoader, name: str) -> CodeType:
            if self.current is self.host:
                return real(loader, name)
            if type(loader) is not SourceFileLoader:  # It may rewrite the source.
                return without_addresses(real(loader, name))
            file = os.stat(loader.path)
            if (key := (loader.path, file.st_ino, file.st_mtime_ns, file.st_size)) not in codes:
                codes[key] = without_addresses(real(loader, name))
            return codes[key]

        def at_exit(real: Callable[..., Any], function: Any, /, *args: Any, **kwargs: Any) -> Any:
            if self.current is self.host or getattr(function, "__module__", "") == "weakref":
                return real(function, *args, **kwargs)
            self.current.exit_calls.append(partial(function, *args, **kwargs))
            return function

        def not_at_exit(real: Callable[[Any], None], function: Any) -> None:
            self.current.exit_calls[:] = [each for each in self.current.exit_calls if each.func != function]
            real(function)

        start_numbering()
        _restore_later(substitutes)
        substitutes.replace_inherited(SourceFileLoader, "get_code", get_code)
        substitutes.replace(os, "putenv", set_variable)
        substitutes.replace(os, "unsetenv", set_variable)
        substitutes.replace(os, "getpid", lambda real: self.current.pid or real())
        substitutes.replace(os, "getloadavg", lambda _: (0.0, 0.0, 0.0))  # Celery's heartbeats carry it.
        substitutes.replace(atexit, "register", at_exit)
        substitutes.replace(atexit, "unregister", not_at_exit)

    def drop(self, objects: Callable[[], list[object]]) -> None:
        """Free the tables at a run's end, and run no `__del__` of their classes."""
        if self.made:
            lent = {id(vars(it)) for it in sys.modules.values() if type(it) is ModuleType}
            everything = objects()
            kinds = {id(kind): kind for kind in map(type, everything)}
            doomed = {
                key
                for key, kind in kinds.items()
                for base in kind.__mro__
                if type(final := vars(base).get("__del__")) is FunctionType
                and id(final.__globals__) not in lent
            }
            for each in everything:
                if id(type(each)) in doomed:
                    hooks.skip_finalizer(each)
            for table in self.made:
                table.modules, table.values, table.exit_calls = {}, [], []
            self.made.clear()
            hooks.clear_typing_caches()
