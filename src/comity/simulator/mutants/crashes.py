"""Tells a crash of a mutant from the violation that it is meant to cause.

A replacement that no longer fits the code raises a built-in exception. A node may swallow that and reply with
an error, which a checker then reports, so the exception is noted as it leaves the replacement.
"""

import inspect
from functools import wraps
from typing import Any

import msgspec

from comity.simulator.errors import Violation
from comity.simulator.mutants.mutation import Mutant

CRASH = "mutant-crash"
"""The kind of violation that does not count as catching a mutant."""
_ERRORS = (AttributeError, ImportError, IndexError, KeyError, NameError, TypeError, ValueError)
_PREFIXES = tuple(f"{error.__name__}: " for error in _ERRORS)


def noting_crashes(mutant: Mutant, crashes: list[str]) -> Mutant:
    """Return the mutant with replacements that append their crashes to `crashes`."""

    def noting(function: Any) -> Any:
        @wraps(function)
        def call(*arguments: Any, **options: Any) -> Any:
            try:
                return function(*arguments, **options)
            except _ERRORS as error:
                if type(error) in _ERRORS:  # Their subclasses are comity's own errors.
                    crashes.append(f"{type(error).__name__} in {function.__name__}: {error}")
                raise

        return call if inspect.isfunction(function) else function

    replacements = tuple((owner, name, noting(value)) for owner, name, value in mutant.replacements)
    return msgspec.structs.replace(mutant, replacements=replacements)


def blame_crash(violation: Violation, crashes: list[str]) -> Violation:
    """Return a mutant's violation, with the kind `CRASH` if a crash may have caused it."""
    if crashes or violation.detail.startswith(_PREFIXES) or "internal error" in violation.detail:
        return msgspec.structs.replace(violation, kind=CRASH, detail=(*crashes, violation.detail)[0])
    return violation
