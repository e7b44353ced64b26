"""The suspicion timeout: how long a suspected member has to refute (SWIM 4.2; Lifeguard, LHA-Suspicion)."""

import functools
import math

from comity.detectors.options import SwimOptions
from comity.replica import NodeId

THOUSANDTHS = 1000
MILLIONTHS = 1_000_000


def min_timeout(options: SwimOptions, members: int) -> int:
    """Return alpha * max(1, log10(members)) periods, since gossip needs log(members) periods to spread."""
    return options.alpha * options.interval_ns * _log10_thousandths(max(1, members)) // THOUSANDTHS


@functools.lru_cache(maxsize=4096)
def _log10_thousandths(members: int) -> int:
    return max(THOUSANDTHS, round(THOUSANDTHS * math.log10(members)))


@functools.lru_cache(maxsize=1024)
def _confirmation_fraction(confirmations: int, wanted: int) -> int:
    """Return log(C + 1) / log(K + 1), in millionths."""
    return round(MILLIONTHS * math.log(confirmations + 1) / math.log(wanted + 1))


def timeout(min_ns: int, max_ns: int, confirmations: int, wanted: int) -> int:
    """Return Lifeguard's timeout, max(Min, Max - (Max - Min) * log(C + 1) / log(K + 1)).

    C is `confirmations` and K is `wanted`. The timeout is longest while there is only one suspecting member,
    which may itself be slow, and shortest after K independent confirmations.
    """
    if confirmations >= wanted:
        return min_ns
    return max(
        min_ns, max_ns - (max_ns - min_ns) * _confirmation_fraction(confirmations, wanted) // MILLIONTHS
    )


class Suspicion:
    """The timer that runs while a member is suspected. `sources` are the nodes that suspect it. Each one
    after the first, up to `wanted` of them, counts as an independent confirmation and shortens the timeout.
    """

    __slots__ = ("incarnation", "max_ns", "min_ns", "since_ns", "sources", "wanted")

    def __init__(
        self,
        options: SwimOptions,
        now_ns: int,
        incarnation: int,
        source: NodeId,
        members: int,
    ) -> None:
        """Start a suspicion. `members` counts the nodes that are not dead, including the local one and the
        suspect.
        """
        self.incarnation = incarnation
        self.since_ns = now_ns
        self.sources = [source]
        self.min_ns = min_timeout(options, members)
        if options.dynamic_suspicion:
            self.max_ns = self.min_ns * options.beta
            # Only `members - 2` nodes can confirm, so requiring more would never reach the minimum timeout.
            self.wanted = max(0, min(options.confirmations, members - 2))
        else:
            self.max_ns = self.min_ns
            self.wanted = 0

    @property
    def expires_ns(self) -> int:
        """The time at which the member is declared dead unless it refutes."""
        return self.since_ns + timeout(self.min_ns, self.max_ns, len(self.sources) - 1, self.wanted)

    def is_new_confirmation(self, source: NodeId) -> bool:
        """Return True if a suspicion by `source` would shorten the timeout: the source is new, and the
        timeout has not reached its minimum.
        """
        return len(self.sources) <= self.wanted and source not in self.sources

    def confirm(self, source: NodeId) -> bool:
        """Record a suspicion by `source` if it shortens the timeout. Return True if it did, and so should be
        gossiped.
        """
        if not self.is_new_confirmation(source):
            return False
        self.sources.append(source)
        return True
