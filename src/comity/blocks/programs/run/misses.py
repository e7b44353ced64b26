"""Fails a test whose faults have missed its work, because it would pass without having been tested.

Over several seeds, a fault must have struck work in at least one. A single seed may be unlucky, and may be
one of many in a caller's own loop, so it fails only if no fault could have struck.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

from comity.blocks.programs.net.traffic import Traffic

_NEEDS = (
    "Start the work before inject_faults, and let it run for as long as the faults do. A fault of a "
    "process needs one from `cluster.start`, a partition needs two nodes, and lost-reply needs requests"
)


@dataclass
class Tally:
    """What the calls of `inject_faults` have achieved. Forks pickle it."""

    kinds: dict[str, None] = field(default_factory=dict)
    """Those that were requested."""
    seeds: set[int] = field(default_factory=set)
    could_strike: bool = False
    has_struck: bool = False

    def add(self, other: Tally) -> None:
        """Count the calls of another tally too. Adding one twice changes nothing."""
        self.kinds |= other.kinds
        self.seeds |= other.seeds
        self.could_strike |= other.could_strike
        self.has_struck |= other.has_struck

    def complaint(self) -> str | None:
        """Return why the test must fail, if it must."""
        if not self.kinds or self.has_struck:
            return None
        kinds = ", ".join(self.kinds)
        if not self.could_strike:
            return f"no requested fault could strike ({kinds})"
        if len(self.seeds) > 1:
            return f"in {len(self.seeds)} seeds, no requested fault has struck any work ({kinds})"
        return None


class Exposure:
    """The processes that faults have reached in one run. A fault has struck work if they then do more.

    Work shows as traffic, which tells a busy server from one whose clients have all left.
    """

    def __init__(self, traffic: Traffic) -> None:
        self._traffic = traffic
        self._since_ns: dict[str, int] = {}

    def add(self, processes: Collection[str]) -> None:
        """Note that a fault reaches these processes now."""
        for name in processes:
            self._since_ns.setdefault(name, self._traffic.world.now_ns)

    def has_met_work(self) -> bool:
        """Return whether one of them has had traffic since its first fault."""
        last_ns = self._traffic.last_active_ns
        return any(last_ns.get(name, -1) >= since_ns for name, since_ns in self._since_ns.items())


_TALLY: ContextVar[Tally | None] = ContextVar("comity_tally", default=None)


@contextmanager
def failing_on_misses() -> Iterator[Tally]:
    """Judge a block that passes. Within another such block, as for one of many seeds, only count."""
    if (tally := _TALLY.get()) is not None:
        yield tally
        return
    token = _TALLY.set(tally := Tally())
    try:
        yield tally
    finally:
        _TALLY.reset(token)
    if complaint := tally.complaint():
        raise AssertionError(f"comity: {complaint}, so nothing was tested. {_NEEDS}")
