"""The forms and conditions of expiry times, which the commands for keys and for hash fields share."""

from typing import NamedTuple

CONDITIONS = frozenset({b"NX", b"XX", b"GT", b"LT"})


class TimeForm(NamedTuple):
    """One way to give or report an expiry time, with the commands for keys that use it."""

    setter: str
    getter: str
    argument: str
    unit_ms: int
    is_relative: bool

    @property
    def noun(self) -> str:
        """What the time is, in summaries."""
        return "time to live" if self.is_relative else "expiration time"

    @property
    def unit(self) -> str:
        """Its unit, in summaries."""
        return self.argument.replace("unix-time-", "Unix ")

    def reported(self, at_ms: int, now_ms: int) -> int:
        """Convert an expiry time in Unix milliseconds to this form, or 0 for never to -1."""
        return (at_ms - now_ms * self.is_relative + self.unit_ms // 2) // self.unit_ms if at_ms else -1


TIME_FORMS = (
    TimeForm("EXPIRE", "TTL", "seconds", 1000, is_relative=True),
    TimeForm("PEXPIRE", "PTTL", "milliseconds", 1, is_relative=True),
    TimeForm("EXPIREAT", "EXPIRETIME", "unix-time-seconds", 1000, is_relative=False),
    TimeForm("PEXPIREAT", "PEXPIRETIME", "unix-time-milliseconds", 1, is_relative=False),
)


def condition_met(condition: bytes, current_ms: int, wanted_ms: int) -> bool:
    """Return whether one of `CONDITIONS` allows a change. No TTL (0) counts as later than any time."""
    if condition in (b"NX", b"XX"):
        return bool(current_ms) == (condition == b"XX")
    return 0 < current_ms < wanted_ms if condition == b"GT" else not current_ms or wanted_ms < current_ms
