"""Where a process loses time or meets a fault, although its call need not wait.

Computing takes no virtual time. So without stalls nothing would fall between two calls that return at once,
and a fault at a random instant would nearly always find its process asleep.

Both prefer calls whose stack has been seen seldom. Otherwise heartbeats and polls would get most of them.
"""

import math
import random
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from itertools import islice

from comity.blocks.programs.core.frames import is_own_file
from comity.units import MILLISECOND_NS

LONGEST_STALLS_MS = (5, 12, 12, 25, 50)
"""Each run draws one. Long stalls open wide windows, but also push apart what would have collided."""
MAX_STALL_NS = max(LONGEST_STALLS_MS) * MILLISECOND_NS
BURST_NS = 100 * MILLISECOND_NS
STALLED_TIME_SHARE = 0.1
"""A process stalls for at most `BURST_NS` and this share of any period, so that timeouts keep their sense."""
TRAP_CHANCE = 0.2
"""It is for a new stack, and falls with the square root of the stack's visits."""
TRAP_CHANCE_AFTER_COMMIT = 0.5
"""For the first send after a commit. Nothing makes writes to two systems atomic."""
_IMPATIENT_CALLS = 4
"""A trap's chance doubles in about this many calls, so that it also springs late in a long loop."""
_FRAMES = 24


class Call(Enum):
    """The kinds of calls that need not wait, as a report names them."""

    LOCK = "a lock"
    SEND = "a send"
    QUERY = "a SQLite query"
    STATEMENT = "a SQLite statement"
    COMMIT = "a SQLite commit"


STALL_CHANCES = {Call.LOCK: 0.1, Call.SEND: 0.3, Call.QUERY: 0.15, Call.STATEMENT: 0.5, Call.COMMIT: 0.2}
"""These fall like `TRAP_CHANCE`. Most races end in a write, and at a lock a switch mostly suffices."""


@dataclass(eq=False)
class Trap:
    """A fault that waits for a call. With random numbers of its own, it changes no other fault."""

    random: random.Random
    strike: Callable[[str], None]
    calls: int = 0

    def is_sprung(self, rarity: float, *, follows_commit: bool) -> bool:
        """Count a call, and draw whether the fault strikes before it."""
        self.calls += 1
        chance = TRAP_CHANCE * min(1, rarity * self.calls / _IMPATIENT_CALLS)
        return self.random.random() < (TRAP_CHANCE_AFTER_COMMIT if follows_commit else chance)


class Allowance:
    """How long one process may still stall: a token bucket."""

    def __init__(self) -> None:
        self._left_ns, self._at_ns = BURST_NS, 0

    def take(self, wanted_ns: int, now_ns: int) -> bool:
        """Spend the time if all of it is left."""
        earned_ns = int((now_ns - self._at_ns) * STALLED_TIME_SHARE)
        self._left_ns, self._at_ns = min(self._left_ns + earned_ns, BURST_NS), now_ns
        if wanted_ns > self._left_ns:
            return False
        self._left_ns -= wanted_ns
        return True


def calling_stack() -> int:
    """Return a number that stands for the caller's stack."""
    places = []
    for frame, line in islice(traceback.walk_stack(None), _FRAMES):
        if not is_own_file(file := frame.f_code.co_filename):
            places.append((file, line))
        elif places:
            break  # The rest is the loop, or the start of a thread.
    return hash(tuple(places))


class Stalls:
    """Draws the stalls of one run."""

    def __init__(self, source: random.Random) -> None:
        self._random = random.Random(source.random())
        self._longest_ns = self._random.choice(LONGEST_STALLS_MS) * MILLISECOND_NS
        self._visits: Counter[int] = Counter()

    def visit(self, stack: int) -> float:
        """Count a stack, and return its rarity, which begins at 1 and falls towards 0."""
        self._visits[stack] += 1
        return 1 / math.sqrt(self._visits[stack])

    def draw_ns(self, call: Call, rarity: float, allowance: Allowance, now_ns: int) -> int:
        """Return how long a call stalls, which is mostly 0."""
        if self._random.random() >= STALL_CHANCES[call] * rarity:
            return 0
        stall_ns = int(self._random.uniform(0.25, 1) * self._longest_ns)
        return stall_ns if allowance.take(stall_ns, now_ns) else 0
