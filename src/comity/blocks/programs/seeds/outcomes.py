"""What one run of a test has shown, and how two runs are compared."""

import re
import traceback
from dataclasses import dataclass, field
from typing import Self

from comity.blocks.programs.seeds.stand_ins import message_of


@dataclass
class Failure:
    """After a forked run, `error` is a stand-in."""

    error: BaseException
    verdict: str
    signature: object
    """What failures of one kind share: type, line and, except for an assertion's values, wording."""

    @classmethod
    def of(cls, error: BaseException) -> Self:
        """Describe an error that has just been caught."""
        message = re.sub(r"0x[0-9a-f]+", "0x...", message_of(error).partition("\n")[0])
        return cls(error, f"it raised {type(error).__name__}: {message}", _signature(error))


def _signature(error: BaseException) -> object:
    if isinstance(error, BaseExceptionGroup):
        return frozenset(map(_signature, error.exceptions))
    places = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    wording = "" if isinstance(error, AssertionError) else message_of(error).partition("\n")[0]
    return type(error).__qualname__, tuple(places), re.sub(r"0x[0-9a-f]+|\d+", "0", wording)


@dataclass
class Outcome:
    """Of a run whose process has died, only the seed and the failure are known."""

    seed: int
    failure: Failure | None
    faults: list[tuple[float, str]] = field(default_factory=list)
    labels: list[str] = field(default_factory=list)
    """The injected faults that took effect."""
    trace: str = ""
    event_count: int = 0
    commands: list[str] = field(default_factory=list)
    log: list[str] = field(default_factory=list)
    changed: str | None = None
    """Names something outside the test that a forked run has changed, and so only for itself."""

    @property
    def verdict(self) -> str:
        """How it ended, as a clause."""
        return "it passed" if self.failure is None else self.failure.verdict

    def difference_from(self, first: Outcome) -> str | None:
        """Return a clause that says how this run differs from an earlier one."""
        if self.verdict != first.verdict:
            return self.verdict
        if (self.trace, self.faults) != (first.trace, first.faults):
            return "it failed alike, but after other events"
        return None
