"""Warnings about Python arguments that do not do what they seem to, but that a release has accepted."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Mapping
from numbers import Number


def warn_caller(message: str) -> None:
    """Issue a `UserWarning` at the line of the program that called comity."""
    frame, level = inspect.currentframe(), 1
    while frame and str(frame.f_globals.get("__name__")).partition(".")[0] in (
        "comity",
        "contextlib",
        "typing",
    ):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, stacklevel=level)


def warn_of_weights(name: str, given: object, advice: str = "all count equally") -> None:
    """Warn if a collection is a mapping to weights, of which only the keys are used."""
    values = given.values() if isinstance(given, Mapping) else ()
    if all(isinstance(each, Number) for each in values) and any(each != 1 for each in values):
        warn_caller(f"the numbers in {name} are ignored, so pass a list; {advice}")
