"""Carries an exception out of a fork. Pickling would fail for many, and import modules for others."""

import traceback
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Self

Lineage = list[tuple[str, str]]
"""The module and name of a class, and of each of its bases."""


def lineage_of(kind: type) -> Lineage:
    """Return what `known_classes` takes."""
    return [(each.__module__, each.__qualname__) for each in kind.__mro__]


def known_classes(lineage: Lineage) -> Iterator[type[BaseException]]:
    """Yield those classes of an exception that exist in this process, the most specific first."""
    found, unseen = {}, [BaseException]
    while unseen:
        kind = unseen.pop()
        if (name := (kind.__module__, kind.__qualname__)) in lineage:
            found[name] = kind
            unseen += type.__subclasses__(kind)
    return (found[name] for name in lineage if name in found)


def message_of(error: BaseException) -> str:
    """Return `str(error)`, even if that fails."""
    try:
        return str(error)
    except Exception:  # noqa: BLE001
        return "<str() failed>"


@dataclass
class ErrorDescription:
    """An exception as plain data."""

    lineage: Lineage
    message: str
    attributes: dict[str, object]
    traceback: str

    @classmethod
    def of(cls, error: BaseException) -> Self:
        """Keep only the attributes that are strings or numbers."""
        plain = {name: it for name, it in vars(error).items() if type(it) in (str, int, bool, type(None))}
        return cls(
            lineage_of(type(error)), message_of(error), plain, "".join(traceback.format_exception(error))
        )

    def stand_in(self) -> BaseException:
        """Return an exception that reads alike, and that the same `except` or `xfail(raises=...)` matches."""
        (module, name), message = self.lineage[0], self.message
        members = {"__module__": module, "__str__": lambda _: message, "__repr__": lambda _: message}
        for base in known_classes(self.lineage):
            with suppress(Exception):  # Some classes cannot do without their arguments.
                kind: type[BaseException] = type(name, (base,), members)
                error = kind.__new__(kind)
                vars(error).update(self.attributes)
                error.add_note(self.traceback)
                return error
        raise AssertionError("BaseException itself needs no arguments")
