"""Recognizes the clocks and the sources of randomness that a function uses, without running any code.

It follows dotted names such as `datetime.now` exactly, so a seeded `random.Random` in the state does not
count. In a library it follows only plain functions: a logger or a metric reads the time, and keeps it.
"""

import datetime
import itertools
import os
import random
import secrets
import sys
import time
import uuid
from collections.abc import Iterable, Iterator
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any

from comity.blocks.replicated import inspection
from comity.blocks.replicated.inspection import MISSING, NO_ARGUMENTS

MAX_DEPTH = 3
"""How many functions of a library it follows in a row."""

_NOW = ("now", "utcnow", "today")
_CLOCKS = ("time", "monotonic", "perf_counter", "process_time", "thread_time", "clock_gettime")
_SOURCES = {
    id(vars(module)[name]): f"{module.__name__}.{name}"
    for module, names in {
        time: (*_CLOCKS, *(f"{each}_ns" for each in _CLOCKS), "strftime"),
        os: ("urandom", "getrandom", "getpid", "times"),
        uuid: ("uuid1", "uuid4", "uuid6", "uuid7", "uuid8"),
        secrets: ("token_bytes", "token_hex", "token_urlsafe", "randbelow", "SystemRandom"),
    }.items()
    for name in names
    if name in vars(module)  # Some need a newer Python.
}
_UNLESS_GIVEN = frozenset(map(id, (random.Random, time.asctime, time.ctime, time.gmtime, time.localtime)))
"""What takes a seed or a time, and otherwise finds one."""
_TIME_TUPLES = frozenset({"gmtime", "localtime", "strptime", "timetuple", "utctimetuple"})
"""Beside one of these, `time.strftime` is taken to format the time that it gives."""


def find(functions: Iterable[FunctionType], values: Iterable[object]) -> str:
    """Return the name of a source that these functions use, or that is among `values`, or ""."""
    found = itertools.chain(
        (_in_function(each, 0) for each in functions), (_in_value(each, 0) for each in values)
    )
    return next(filter(None, found), "")


def _in_function(function: FunctionType, depth: int) -> str:
    summary = inspection.bytecode(function.__code__)
    if "hash" in summary.globals and not depth and function.__name__ != "__hash__":
        return "hash"  # That of a string differs in each process.
    scope = function.__globals__ | inspection.cell_values(function)
    for (first, *path), start in _starts(summary, scope):
        value = start
        for name in path:
            if name == NO_ARGUMENTS:
                if id(value) in _UNLESS_GIVEN:
                    return ".".join([first, *path[:-1]]) + NO_ARGUMENTS
            elif name in _NOW and issubclass(type(value), type) and issubclass(value, datetime.date):
                return f"{inspection.of_class(value, '__name__')}.{name}"
            elif issubclass(type(value), ModuleType):
                value = inspection.namespace(value).get(name, MISSING)
            else:
                break
        if value is time.strftime and not _TIME_TUPLES.isdisjoint(summary.globals + summary.attributes):
            continue
        if source := _in_value(value, depth):
            return source
    return ""


def _starts(summary: inspection.Bytecode, scope: dict[str, Any]) -> Iterator[tuple[list[str], Any]]:
    """Yield each dotted name with the value of its first part."""
    for first, *rest in summary.paths:
        if first in summary.aliases:
            module, *names = summary.aliases[first]
            yield [module, *names, *rest], sys.modules.get(module)
        elif first in scope and (first in summary.globals or first not in summary.variables):
            yield [first, *rest], scope[first]


def _in_value(value: Any, depth: int) -> str:
    kind = type(value)
    if id(value) in _SOURCES:
        return _SOURCES[id(value)]
    if issubclass(kind, random.Random | itertools.count):  # It is not part of the state.
        return f"{inspection.module_name(kind)}.{inspection.of_class(kind, '__name__')}"
    if kind is BuiltinFunctionType or kind is MethodType:
        owner = value.__self__
        if not issubclass(type(owner), type):
            return _in_value(owner, depth)
        is_clock = issubclass(owner, datetime.date) and kind is BuiltinFunctionType and value.__name__ in _NOW
        return value.__qualname__ if is_clock else ""
    if kind is not FunctionType or depth >= MAX_DEPTH or "__wrapped__" in inspection.namespace(value):
        return ""  # A library's decorator may time what it wraps.
    package = str(value.__globals__.get("__name__")).partition(".")[0]
    if package == "comity" or package in sys.stdlib_module_names:
        return ""
    return _in_function(value, depth + 1)
