"""Notices that a forked run has changed an object which a fixture or a later test may check.

Such a change is lost with the fork. The snapshot covers all that the test's variables and fixtures reach,
except the variables of libraries and the caches of functions, which a fork is meant to drop.
"""

import array
import gc
import io
import itertools
import logging
import operator
import socket
import sys
import threading
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import PurePath
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

_ATOMS = frozenset({str, bytes, int, float, bool, type(None), CodeType, FrameType})
_CACHED_FUNCTION = type(cache(int))
_NEVER_THE_USERS = sys.stdlib_module_names | {"comity", "pytest", "_pytest"}
_RESOURCES = (socket.socket, threading.Thread, io.FileIO)
_TOOLS = ("_pytest", "pluggy", "typing", "importlib", "_frozen_importlib")


def is_users(module: str) -> bool:
    """Return whether a module is neither Python's nor a library's. pytest's plugins collect failures too."""
    if (package := module.partition(".")[0]) in _NEVER_THE_USERS:
        return False
    path = _file_of(module)
    is_installed = "site-packages" in path or "dist-packages" in path
    is_test = module.rpartition(".")[2].startswith(("test_", "conftest"))
    return package.startswith("pytest_") or is_test or not is_installed


def _file_of(module: str) -> str:
    found = sys.modules.get(module)
    return str(vars(found).get("__file__") or "") if type(found) is ModuleType else ""


def _variables(namespace: Mapping[str, object]) -> list[object]:
    """Leave out what Python itself notes there, such as a submodule or the warnings that it has shown."""
    return [
        value
        for name, value in namespace.items()
        if not name.startswith(("__", "_abc_")) and type(value) is not ModuleType
    ]


def _parts(thing: Any) -> list[object]:
    """Return what an object refers to. No code of the object runs, since it may be a lazy proxy."""
    kind = type(thing)
    if issubclass(kind, ModuleType | type):
        name = vars(thing).get("__module__" if issubclass(kind, type) else "__name__", "builtins")
        return _variables(vars(thing)) if isinstance(name, str) and is_users(name) else []
    if kind is FunctionType:
        return [thing.__closure__, thing.__defaults__, thing.__kwdefaults__, vars(thing)]
    if kind is _CACHED_FUNCTION:
        return [vars(thing)]
    if kind is ContextVar:
        return [thing.get(None)]
    if kind is dict:
        return [*thing, *thing.values()]
    if issubclass(kind, logging.Logger | PurePath) or str(kind.__module__).startswith(_TOOLS):
        return []  # Using these fills their caches.
    with suppress(AttributeError, TypeError):
        object.__getattribute__(thing, "__dict__")  # It is made on demand, which would look like a change.
    return gc.get_referents(thing)


def _neighbours(thing: Any) -> Iterator[object]:
    """Yield the modules whose variables an object's code can change, and a class's bases."""
    kind = type(thing)
    if kind is FunctionType:
        yield sys.modules.get(thing.__module__)
    elif issubclass(kind, type):
        yield from thing.__bases__
    elif kind is ModuleType and is_users(vars(thing).get("__name__", "builtins")):
        yield from (each for each in vars(thing).values() if type(each) is ModuleType)


def _value(thing: Any) -> object:
    """Return the state that an object keeps outside other objects."""
    kind = type(thing)
    if kind in (io.StringIO, io.BytesIO):
        return thing.closed or thing.getvalue()
    return repr(thing) if kind in (bytearray, itertools.count, array.array) else None


class Snapshot:
    """The state of all that some named objects reach."""

    def __init__(self, roots: Mapping[str, object]) -> None:
        self._states: list[tuple[str, object, list[object], object]] = []
        seen, unseen = set[int](), deque(roots.items())
        while unseen:
            name, thing = unseen.popleft()
            if type(thing) not in _ATOMS and id(thing) not in seen:
                seen.add(id(thing))
                parts = _parts(thing)
                self._states.append((name, thing, parts, _value(thing)))
                unseen += ((name, each) for each in (*parts, *_neighbours(thing)))

    def changed(self) -> str | None:
        """Return the name of a root that reaches a changed object."""
        for name, thing, before, value in self._states:
            now = _parts(thing)
            if len(now) != len(before) or any(map(operator.is_not, now, before)) or _value(thing) != value:
                return name
        return None

    def has_resource(self, *, or_extension: bool) -> bool:
        """Return whether it has a socket, thread, file or database, which forks cannot share.

        `or_extension` counts any object of a library's compiled code, whose state cannot be seen.
        """
        streams = [
            getattr(getattr(it, "buffer", None), "raw", None) for it in (sys.__stdout__, sys.__stderr__)
        ]
        for kind in {
            type(thing) for _, thing, _, _ in self._states if not any(thing is it for it in streams)
        }:
            module = str(kind.__module__)
            if issubclass(kind, _RESOURCES) or module == "sqlite3":
                return True
            is_pythons = module.partition(".")[0] in sys.stdlib_module_names
            if or_extension and not is_pythons and _file_of(module).endswith(tuple(EXTENSION_SUFFIXES)):
                return True
        return False
