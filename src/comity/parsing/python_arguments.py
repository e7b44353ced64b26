"""Checks of Python arguments that the client and the library's parts share."""

from collections.abc import Mapping
from numbers import Number


def reject_weights(name: str, given: object, advice: str = "all count equally") -> None:
    """Raise `TypeError` if a collection is a mapping to weights, of which only the keys would be used."""
    values = given.values() if isinstance(given, Mapping) else ()
    if all(isinstance(each, Number) for each in values) and any(each != 1 for each in values):
        raise TypeError(f"the numbers in {name} would be ignored, so pass list({name}); {advice}")
