"""What a command that proves something tells a script: one exit code for each kind of answer.

`comity check`, `simulate` and `chaos` end with these. Only `BROKEN` speaks of a promise: a crash, a wrong
option and a run that tested nothing are not to be taken for one, nor for a success.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

HELD: Final = 0
"""Every promise that was asked about was kept."""
BROKEN: Final = 1
"""A promise was broken."""
UNUSABLE: Final = 2
"""A wrong option, or input that cannot be used."""
UNDECIDED: Final = 3
"""A limit was reached before the answer was known."""
NOTHING_TESTED: Final = 4
"""There was nothing to judge: no operation, or none that says anything."""
CRASHED: Final = 70
"""The command itself failed; 70 is EX_SOFTWARE of sysexits.h."""
INTERRUPTED: Final = 130
"""Ctrl-C, as shells have it."""

WORST_FIRST: Final = (CRASHED, UNUSABLE, BROKEN, INTERRUPTED, UNDECIDED, NOTHING_TESTED, HELD)


def worst(codes: Iterable[int]) -> int:
    """One code for several answers: the first of `WORST_FIRST` among them; `NOTHING_TESTED` for none."""
    return min(codes, key=WORST_FIRST.index, default=NOTHING_TESTED)
