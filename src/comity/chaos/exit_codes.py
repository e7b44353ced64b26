"""Exit codes of the verification commands, such as `comity check`, `simulate` and `chaos`.

Only `BROKEN` means that a guarantee was violated. Crashes, usage errors and runs that tested nothing have
their own codes, so that a script cannot mistake them for a violation or a success.
"""

from collections.abc import Iterable
from typing import Final

HELD: Final = 0
"""Every checked guarantee held."""
BROKEN: Final = 1
"""A guarantee was violated."""
UNUSABLE: Final = 2
"""An option or the input was invalid."""
UNDECIDED: Final = 3
"""A resource limit was reached before the check finished."""
NOTHING_TESTED: Final = 4
"""The run had no operations that could be checked."""
CRASHED: Final = 70
"""The command itself failed; 70 is EX_SOFTWARE of sysexits.h."""
INTERRUPTED: Final = 130
"""The command was interrupted with Ctrl-C (128 + SIGINT)."""

EXIT_CODES_WORST_FIRST: Final = (CRASHED, UNUSABLE, BROKEN, INTERRUPTED, UNDECIDED, NOTHING_TESTED, HELD)


def worst(codes: Iterable[int]) -> int:
    """Return the most severe code by `EXIT_CODES_WORST_FIRST`, or `NOTHING_TESTED` if there is none."""
    return min(codes, key=EXIT_CODES_WORST_FIRST.index, default=NOTHING_TESTED)
