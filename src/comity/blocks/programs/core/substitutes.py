"""Replaces functions of the standard library for one thread. Other threads still get the real ones."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from threading import get_ident
from types import (
    BuiltinFunctionType,
    ClassMethodDescriptorType,
    FunctionType,
    MethodDescriptorType,
    ModuleType,
)
from typing import Any

from comity.blocks.programs.core.hooks import class_method_replaced, code_replaced, redirected

_IN_PLACE: dict[tuple[Any, str], Callable[..., Any]] = {}
"""The substitutes of the current run. One that a program has stored in an earlier run defers to these."""


class Substitutes(ExitStack):
    """The replacements of one run, which end with the `with` block."""

    def __init__(self) -> None:
        super().__init__()
        self._thread: int | None = get_ident()
        self._has_ended = False

    def replace(self, owner: Any, name: str, substitute: Callable[..., Any]) -> None:
        """Turn calls of a module's or class's function, if it exists, into `substitute(real, *arguments)`."""
        if (found := vars(owner).get(name)) is None:
            return

        key = owner, name
        self.callback(_IN_PLACE.pop, key, None)

        def wrap(real: Callable[..., Any]) -> Callable[..., Any]:
            choose = _IN_PLACE[key] = self._choosing(substitute, real, key)
            return choose

        if isinstance(found, BuiltinFunctionType):
            self.redirect(found, substitute)
        elif isinstance(owner, ModuleType) and isinstance(found, FunctionType) and not found.__closure__:
            self.enter_context(code_replaced(found, wrap))
        elif isinstance(found, ClassMethodDescriptorType | MethodDescriptorType | classmethod):
            self.enter_context(class_method_replaced(owner, name, wrap))
        else:
            self.callback(setattr, owner, name, found)
            setattr(owner, name, wrap(found))

    def replace_inherited(self, owner: type, name: str, substitute: Callable[..., Any]) -> None:
        """Replace a method that a class inherits, for that class and its subclasses alone."""
        if name not in vars(owner):
            inherited = getattr(owner, name)
            setattr(owner, name, lambda *args, **kwargs: inherited(*args, **kwargs))  # noqa: PLW0108
            self.callback(delattr, owner, name)
        self.replace(owner, name, substitute)

    def hand_to(self, ident: int) -> None:
        """Give the substitutes to another thread instead."""
        self._thread = ident

    def redirect(self, function: BuiltinFunctionType, substitute: Callable[..., Any]) -> None:
        """Do as `replace` for one built-in function or bound method."""
        self.enter_context(redirected(function, partial(self._choosing, substitute)))

    def _choosing(
        self, substitute: Callable[..., Any], real: Callable[..., Any], key: Any = None
    ) -> Callable[..., Any]:
        def choose(*args: Any, **kwargs: Any) -> Any:
            if get_ident() == self._thread:
                return substitute(real, *args, **kwargs)
            return (_IN_PLACE.get(key, real) if self._has_ended else real)(*args, **kwargs)

        return choose

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Give this thread the real functions too."""
        thread, self._thread = self._thread, None
        try:
            yield
        finally:
            self._thread = thread

    def __exit__(self, *details: Any) -> None:
        self._thread = None  # A module may have kept a substitute.
        try:
            super().__exit__(*details)
        finally:
            self._has_ended = True
