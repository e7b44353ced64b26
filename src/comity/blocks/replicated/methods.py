"""The user's class: which calls it accepts, and how a copy executes them."""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import (
    Callable,
    Iterable,
    Iterator,
    MappingView,
    MutableMapping,
    MutableSequence,
    MutableSet,
)
from contextlib import suppress
from typing import Any, TypeVar

from comity.blocks.replicated.calls import Call, CopyStoppedError
from comity.blocks.replicated.values import SCALARS, Codec
from comity.units import MIB

Method = TypeVar("Method", bound=Callable[..., Any])

MAX_CALL_BYTES = 16 * MIB
READING_OPERATORS = ("__len__", "__bool__", "__contains__", "__getitem__", "__iter__")
WRITING_OPERATORS = ("__setitem__", "__delitem__", "__call__")
_READ_ONLY = "_comity_read_only"


def read_only(method: Method) -> Method:
    """Mark a method of a replicated object that changes nothing.

    A call of it is still linearizable, but runs only on the caller's copy and writes nothing to the log.
    """
    if not inspect.isfunction(method):
        raise TypeError(f"read_only decorates a method, not {method!r}; properties are always read-only")
    setattr(method, _READ_ONLY, True)
    return method


class Methods:
    """Checks, encodes and executes the calls of one class."""

    def __init__(self, cls: type, types: Iterable[type]) -> None:
        _reject_hidden_state(cls)
        self.cls = cls
        self.codec = Codec(cls, types)
        self.check = functools.lru_cache(maxsize=1024)(self._check)

    def is_method(self, name: str) -> bool:
        """Return whether the class has a method of this name, rather than a property or an attribute."""
        found = getattr(self.cls, name, None)
        is_special = name.startswith("__") and name not in (*READING_OPERATORS, *WRITING_OPERATORS)
        is_own = any(name in vars(base) for base in self.cls.__mro__)  # Not the metaclass's.
        return is_own and inspect.isroutine(found) and not is_special

    def _check(self, name: str, count: int, keywords: tuple[str, ...]) -> bool:
        """Return whether a call is read-only. Raises `TypeError` if the class does not accept it."""
        label = f"{self.cls.__qualname__}.{name}"
        if not self.is_method(name):
            raise TypeError(f"{label} is not a method")
        method = getattr(self.cls, name)
        is_read = name in READING_OPERATORS or hasattr(method, _READ_ONLY)
        if inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method):
            raise TypeError(f"{label} is async; write a plain method, and await it with `acall`")
        if inspect.isgeneratorfunction(method) and not is_read:
            raise TypeError(f"{label} is a generator, so it must be marked with @read_only")
        has_self = not isinstance(inspect.getattr_static(self.cls, name), staticmethod | classmethod)
        try:
            inspect.signature(method).bind(*[None] * (count + has_self), **dict.fromkeys(keywords))
        except TypeError as error:
            raise TypeError(f"{label}: {error}") from None
        return is_read

    def encode(self, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        """Encode a call. Raises `TypeError` or `ValueError` for one that another copy could not decode."""
        encoded = self.codec.encode((name, tuple(kwargs), *args, *kwargs.values()))
        if len(encoded) > MAX_CALL_BYTES:
            raise ValueError(f"the arguments have {len(encoded)} bytes, but the limit is {MAX_CALL_BYTES}")
        if not SCALARS.issuperset(map(type, (*args, *kwargs.values()))):
            self.codec.decode(encoded)
        return encoded

    def apply(self, state: object, encoded: bytes, call: Call | None) -> None:
        """Execute a logged call, and answer `call` if it is this copy's. Raises `CopyStoppedError`."""
        try:
            name, keywords, *args = self.codec.decode(encoded)
            count = len(args) - len(keywords)
            self.check(name, count, keywords)
        except (TypeError, ValueError) as error:
            raise CopyStoppedError(f"this process's code cannot apply a logged call: {error}") from error
        kwargs = dict(zip(keywords, args[count:], strict=True))
        run(lambda: getattr(state, name)(*args[:count], **kwargs), call)


def _reject_hidden_state(cls: type) -> None:
    """Raise `TypeError` for state that snapshots would miss, or that reads would change."""
    for base in cls.__mro__:
        for name, value in vars(base).items():
            label = f"{base.__qualname__}.{name}"
            if isinstance(value, functools.cached_property):
                raise TypeError(f"{label} is a cached_property, which changes one copy; use a property")
            if hasattr(type(getattr(value, "fget", value)), "cache_info"):
                raise TypeError(f"{label} is cached, so each copy would keep its own stale results")
            is_mutable = isinstance(value, MutableSequence | MutableMapping | MutableSet)
            if is_mutable and not (name.isupper() or name.startswith("__")):
                raise TypeError(
                    f"{label} belongs to the class, so it is not replicated; set it in __init__, or name it "
                    "in capitals if it is a constant"
                )


def run(method: Callable[[], object], call: Call | None) -> None:
    """Run the user's code, and give `call` a result or an exception that shares nothing with the state."""
    try:
        result = method()
        if call is not None:
            result = _detached(result, call)
    except MemoryError:
        raise  # Another copy may have had enough.
    except BaseException as error:  # noqa: BLE001  # It belongs to the caller.
        if call is not None:
            with suppress(Exception):
                error.args, error.__dict__ = copy.deepcopy((error.args, error.__dict__))
            call.fail(error)
    else:
        if call is not None:
            call.succeed(result)


def _detached(result: Any, call: Call) -> Any:
    if type(result) in SCALARS:
        return result
    if isinstance(result, Iterator):
        if call.read is None:  # Only this copy would run it.
            raise TypeError(f"{call.name} was executed, but returned an iterator; return a list")
        return iter(_detached(list(result), call))
    try:
        return copy.deepcopy(list(result) if isinstance(result, MappingView) else result)  # type: ignore[call-overload]
    except Exception as error:
        raise TypeError(f"{call.name} was executed, but its result cannot be copied: {error}") from error
