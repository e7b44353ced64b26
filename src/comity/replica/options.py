"""The checks that the options of protocols and failure detectors have in common."""

from collections.abc import Collection

import msgspec


class Options(msgspec.Struct, frozen=True):
    """A base class for options. Its checks raise a `ValueError` that names the `owner` and the option."""

    def check(self, owner: str, may_be_zero: Collection[str] = ()) -> None:
        """Require all integers to be positive, except that those named in `may_be_zero` may be 0."""
        for name in self.__struct_fields__:
            value, minimum = getattr(self, name), 0 if name in may_be_zero else 1
            if type(value) is int and value < minimum:
                raise ValueError(f"{owner} option {name} must be {minimum} or more, not {value}")

    def at_least(self, owner: str, larger: str, smaller: str, factor: int = 1, why: str = "") -> None:
        """Require option `larger` to be at least `factor` times option `smaller`."""
        large, small = getattr(self, larger), getattr(self, smaller)
        if large < small * factor:
            times = f"{factor} times " if factor > 1 else ""
            message = f"{owner} option {larger} ({large}) must be at least {times}{smaller} ({small})"
            raise ValueError(f"{message}: {why}" if why else message)
