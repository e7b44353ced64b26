"""Keeps memory addresses out of what the modules of a process do, so that a seed repeats.

As a module loads, its calls `set(...)` and `id(...)` are pointed at stand-ins. Such a set has an order. Such
an ID is still the address, because shared code compares it with its own, but in hexadecimal it prints as a
serial number. So does a thread's ID. Libraries build the names of queues from those.

Giving the names `set` and `id` other values would be simpler, but would break `isinstance` and annotations.
"""

import builtins
import itertools
import threading
import weakref
from collections.abc import Callable
from threading import get_ident
from types import CodeType
from typing import Any

from comity.blocks.programs.core import hooks
from comity.blocks.programs.imports.ordered_sets import OrderedSet

_STAND_INS = {"set": "set with an order", "id": "id with a number"}
"""Their names in `builtins`, which no program can spell."""


class _Numbers:
    """Numbers the objects of one run, in the order in which they are printed."""

    def __init__(self) -> None:
        self.start()

    def start(self) -> None:
        self._known: dict[int, tuple[weakref.ref[object], int]] = {}
        self._counter = itertools.count(1)

    def of(self, owner: object) -> int:
        known = self._known.get(id(owner))
        if known is None or known[0]() is not owner:  # An address is used again.
            known = self._known[id(owner)] = weakref.ref(owner), next(self._counter)
        return known[1]


_NUMBERS = _Numbers()
start_numbering = _NUMBERS.start


class _Address(int):
    owner: Callable[[], object]

    def __format__(self, form: str) -> str:
        owner = self.owner() if form.endswith(("x", "X")) else None
        return format(int(self) if owner is None else _NUMBERS.of(owner), form)

    def __reduce__(self) -> tuple[Any, ...]:
        return int, (int(self),)


def _numbered_id(owner: object, /) -> int:
    if not type(owner).__weakrefoffset__:
        return id(owner)
    address = _Address(id(owner))
    address.owner = weakref.ref(owner)
    return address


def numbered_ident() -> int:
    """Stand in for `threading.get_ident`."""
    address = _Address(ident := get_ident())
    address.owner = lambda: next((each for each in threading.enumerate() if each.ident == ident), None)
    return address


def without_addresses(module: CodeType) -> CodeType:
    """Return the code of a module, with its calls pointed at the stand-ins."""
    vars(builtins).update({_STAND_INS["set"]: OrderedSet, _STAND_INS["id"]: _numbered_id})
    for name, stand_in in _STAND_INS.items():
        module = hooks.with_calls_renamed(module, name, stand_in)
    return module
