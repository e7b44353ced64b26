"""`Encoding`, which replicates a type as a value of simpler types."""

from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import Any, NamedTuple


@dataclass(frozen=True)
class Encoding[T]:
    """How to replicate the instances of `cls`, but not of its subclasses. Pass it in `types`.

    `encode` returns any value that can be replicated, from which `decode` must restore the whole instance.
    Both must be deterministic, and may run on any thread. `frozen` declares that instances never change. They
    can then be members of sets, if `encode` returns an immutable value too.
    """

    cls: type[T]
    encode: Callable[[T], object]
    decode: Callable[[Any], T]
    _: KW_ONLY
    frozen: bool = False

    def __post_init__(self) -> None:
        if not isinstance(self.cls, type):
            raise TypeError(f"cls must be a class, not {self.cls!r}")
        if not (callable(self.encode) and callable(self.decode)):
            raise TypeError("encode and decode must be functions of one argument")
        if not isinstance(self.frozen, bool):
            raise TypeError(f"frozen must be True or False, not {self.frozen!r}")


class NamedEncoding(NamedTuple):
    """An encoding and its stored name."""

    name: str
    encoding: Encoding[Any]

    def encode(self, value: object) -> object:
        """Return what stands for a value. Raises `TypeError`."""
        try:
            return self.encoding.encode(value)
        except Exception as error:
            raise TypeError(f"this {type(value).__qualname__} cannot be replicated: {error}") from error

    def decode(self, stored: object) -> object:
        """Restore a value. It may raise any exception."""
        value, cls = self.encoding.decode(stored), self.encoding.cls
        if type(value) is not cls:
            raise TypeError(f"the Encoding of {cls.__qualname__} decodes to a {type(value).__qualname__}")
        return value
