"""Staleness: bounds on the smallest k for which a register history is k-atomic.

Amitanand Aiyer, Lorenzo Alvisi, Rida Bazzi, "On the Availability of Non-strict Quorum Systems", DISC 2005;
Wojciech Golab, Jeremy Hurwitz, Xiaozhou Li, "On the k-Atomicity-Verification Problem", ICDCS 2013. A history
is k-atomic if, in some total order that respects real time, every read returns one of the last k writes to
its key. The initial value counts as a write. Like linearizability, the property is local, so keys are checked
independently.

A cluster is a write and its reads. Only three of its events matter: the write's invocation, the first
completion (by which the write has taken effect), and the last read's invocation. Given an order of the
writes, a cluster's staleness is the number of writes from its own through the last one that completed before
its last read began. `upper_bound` evaluates concrete orders this way, so it is sound; `lower_bound` counts
writes that every order must put in between.
"""

import heapq
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import Any

import msgspec

from comity.checkers.history import History
from comity.checkers.registers.saturation import Budget
from comity.checkers.registers.timeline import BEFORE_ALL, NEVER, Timeline, returned, timelines
from comity.checkers.semantics import Semantics

MAX_SEARCHED_CLUSTERS = 40
"""Maximum size of a region (a group of clusters that overlap in time) whose write orders are searched
exhaustively.
"""
MAX_SEARCH_STEPS = 20_000
"""Total number of write placements allowed across all exhaustive searches."""


class Staleness(msgspec.Struct, frozen=True):
    """Inclusive bounds on the smallest k for which a history is k-atomic. k = 1 means linearizable."""

    at_least: int
    at_most: int


class Cluster(msgspec.Struct, gc=False):
    """A write and the reads that returned its value."""

    write_invoked: int
    first_completion: int
    """The earliest completion of the write or any of its reads."""
    last_read_invoked: int = BEFORE_ALL
    """The latest invocation of a read, or `BEFORE_ALL` if the write was never read."""


def bounds(history: History, semantics: Semantics, budget: Budget) -> Staleness | None:
    """Return bounds on k, or None if no k exists because a value was read but not yet (or never) written.

    The history must satisfy `applies`. Raises `LimitReached`.
    """
    regions: list[tuple[int, int, list[Cluster]]] = []
    for line in timelines(history, semantics):
        clusters = clusters_of(line)
        if clusters is None:
            return None
        for region in _regions(clusters):
            budget.check_deadline()
            low = lower_bound(region)
            if low > 1:  # Otherwise no zones conflict, and the region is linearizable.
                regions.append((upper_bound(region), low, region))
    regions.sort(key=lambda entry: -entry[0])
    lower = max((low for _, low, _ in regions), default=1)
    upper_limit = 1
    steps = MAX_SEARCH_STEPS
    for highest, lowest, region in regions:
        low, high = lowest, highest
        if high > lower and steps > 0 and len(region) <= MAX_SEARCHED_CLUSTERS:
            budget.check_deadline()
            search = _Search(region, steps)
            low, high = search.narrow(max(low, lower), high)
            steps = search.steps_left
        lower, upper_limit = max(lower, low), max(upper_limit, high)
    return Staleness(lower, max(lower, upper_limit))


def clusters_of(line: Timeline) -> list[Cluster] | None:
    """Return the clusters of one key by write invocation, starting with the initial value's.

    Unread indeterminate writes are omitted. Return None if a read returned a value not yet written.
    """
    initial = Cluster(BEFORE_ALL, BEFORE_ALL)
    by_write = {write.index: Cluster(write.invoked, returned(write)) for write in line.writes}
    for read in line.reads:
        assert read.completed is not None
        try:
            source = line.source_of(read)
        except KeyError:
            return None
        cluster = initial if source is None else by_write[source.index]
        if read.completed < cluster.write_invoked:
            return None
        if source is not None:
            cluster.first_completion = min(cluster.first_completion, read.completed)
        cluster.last_read_invoked = max(cluster.last_read_invoked, read.invoked)
    return [initial, *(cluster for cluster in by_write.values() if cluster.first_completion != NEVER)]


def _regions(clusters: Sequence[Cluster]) -> Iterator[list[Cluster]]:
    """Yield the groups of two or more clusters that overlap in time. Different groups are independent."""
    region: list[Cluster] = []
    end = BEFORE_ALL
    for cluster in clusters:
        if cluster.write_invoked > end and region:
            if len(region) > 1:
                yield region
            region = []
        region.append(cluster)
        end = max(end, cluster.first_completion, cluster.last_read_invoked)
    if len(region) > 1:
        yield region


def lower_bound(region: Sequence[Cluster]) -> int:
    """Return a lower bound on the k of k-atomicity for clusters (each a write and its reads) sorted by
    invocation.

    It is 1 exactly if they are linearizable (Gibbons & Korach 1997; see
    `comity.checkers.linearizability.zones`).
    """
    return max(1, 1 + _max_intervening_writes(region), _max_mutually_stale(region))


def _max_intervening_writes(region: Sequence[Cluster]) -> int:
    """Return the largest number of writes that lie, in real time, entirely between some write and its last
    read.
    """
    begun = [cluster.write_invoked for cluster in region]
    events = [(cluster.write_invoked, 0, cluster.write_invoked, 0) for cluster in region]
    events += [(cluster.first_completion, 1, cluster.write_invoked, 0) for cluster in region]
    events += [
        (c.last_read_invoked, 2, c.first_completion, c.last_read_invoked)
        for c in region
        if c.last_read_invoked > c.first_completion
    ]
    events.sort()
    running: list[int] = []
    highest = 0
    for _, kind, which, last_read in events:
        if kind == 0:
            running.append(which)
        elif kind == 1:
            del running[bisect_left(running, which)]
        else:
            after = bisect_left(begun, last_read) - bisect_right(begun, which)
            highest = max(highest, after - (len(running) - bisect_right(running, which)))
    return highest


def _max_mutually_stale(region: Sequence[Cluster]) -> int:
    """Return the size of the largest set of clusters that each have a read starting after all their writes
    took effect.

    Whichever of these writes is ordered first, the others fall between it and its read.
    """
    events = [
        (cluster.first_completion, 1, cluster.first_completion, cluster.last_read_invoked)
        for cluster in region
    ]
    events += [
        (c.last_read_invoked, 0, c.first_completion, c.last_read_invoked)
        for c in region
        if c.last_read_invoked > c.first_completion
    ]
    events.sort()
    waiting: list[int] = []
    highest = 1
    for _, kind, over, last_read in events:
        if kind == 0:
            del waiting[bisect_left(waiting, over)]
            continue
        highest = max(highest, 1 + bisect_left(waiting, last_read))
        if last_read > over:
            insort(waiting, over)
    return highest


def upper_bound(region: Sequence[Cluster]) -> int:
    """Return an upper bound on k: the best of a few heuristic write orders. `region` is sorted by
    invocation.
    """
    by_completion = sorted(region, key=attrgetter("first_completion"))
    best = staleness_of(by_completion, by_completion)
    if best > 1:
        best = min(best, staleness_of(region, by_completion))
    if best > 1:
        for urgency in (_own_urgency, _inherited_urgency):
            best = min(
                best,
                staleness_of(_order_backwards(region, by_completion, urgency(by_completion)), by_completion),
            )
    return best


def staleness_of(order: Sequence[Cluster], by_completion: Sequence[Cluster]) -> int:
    """Return the smallest k that the write order `order`, which must respect real time, achieves.
    `by_completion` holds the same clusters, sorted by first completion.
    """
    place = {id(cluster): number for number, cluster in enumerate(order)}
    completions = [cluster.first_completion for cluster in by_completion]
    last = list(accumulate((place[id(cluster)] for cluster in by_completion), max))
    worst = 0
    for number, cluster in enumerate(order):
        ended = bisect_left(completions, cluster.last_read_invoked)
        if ended:
            worst = max(worst, last[ended - 1] - number)
    return worst + 1


Urgency = dict[int, int]
"""Maps a cluster's `id` to its priority, an event index, when an order is built back to front."""


def _own_urgency(by_completion: Sequence[Cluster]) -> Urgency:
    """Give each cluster the invocation of its own last read as its priority."""
    return {id(cluster): cluster.last_read_invoked for cluster in by_completion}


def _inherited_urgency(by_completion: Sequence[Cluster]) -> Urgency:
    """Give each cluster the latest read invocation among itself and the clusters that must precede it."""
    completions = [cluster.first_completion for cluster in by_completion]
    latest_reads = list(accumulate((cluster.last_read_invoked for cluster in by_completion), max))
    found = {}
    for cluster in by_completion:
        ended = bisect_left(completions, cluster.write_invoked)
        found[id(cluster)] = max(cluster.last_read_invoked, latest_reads[ended - 1] if ended else BEFORE_ALL)
    return found


def _order_backwards(
    region: Sequence[Cluster], by_completion: Sequence[Cluster], urgency: Urgency
) -> list[Cluster]:
    """Build a write order greedily, back to front.

    Among the writes with no remaining successor, pick the most urgent one that is already stale. Otherwise
    pick the one that completed last, which makes the fewest others stale.
    """
    placed: set[int] = set()
    late: list[tuple[int, int, Cluster]] = []
    urgent: list[tuple[int, int, Cluster]] = []
    backwards: list[Cluster] = []
    begun_last, ending = len(region) - 1, len(by_completion) - 1
    horizon = NEVER
    while len(backwards) < len(region):
        while id(region[begun_last]) in placed:
            begun_last -= 1
        while ending >= 0 and by_completion[ending].first_completion >= region[begun_last].write_invoked:
            cluster = by_completion[ending]
            heapq.heappush(late, (-cluster.first_completion, ending, cluster))
            heapq.heappush(urgent, (-urgency[id(cluster)], ending, cluster))
            ending -= 1
        while urgent and id(urgent[0][2]) in placed:
            heapq.heappop(urgent)
        while id(late[0][2]) in placed:
            heapq.heappop(late)
        chosen = urgent[0][2] if urgent and -urgent[0][0] > horizon else late[0][2]
        placed.add(id(chosen))
        backwards.append(chosen)
        horizon = min(horizon, chosen.first_completion)
    return backwards[::-1]


class _Search:
    """An exhaustive search over the orders of a group of overlapping writes, built back to front. It gives up
    after `steps` placements of a write.
    """

    def __init__(self, region: Sequence[Cluster], steps: int) -> None:
        self.region = region
        self.steps_left = steps
        self.all_clusters_mask = (1 << len(region)) - 1
        self.successor_masks = [
            sum(1 << n for n, other in enumerate(region) if other.write_invoked > cluster.first_completion)
            for cluster in region
        ]
        """For each cluster, the bit set of clusters whose write must follow its write in real time."""
        self.made_stale_by = [
            sum(
                1 << n
                for n, other in enumerate(region)
                if other.last_read_invoked > cluster.first_completion and other is not cluster
            )
            for cluster in region
        ]
        """For each cluster, the bit set of clusters whose last read must follow its write."""

    def narrow(self, low: int, high: int) -> tuple[int, int]:
        """Tighten the bounds on the k of k-atomicity until they meet or the search runs out of steps."""
        while low < high:
            fits = self._search_for_order(low)
            if fits is None:
                break
            if fits:
                high = low
            else:
                low += 1
        return low, high

    def _search_for_order(self, k: int) -> bool | None:
        """Return whether some write order makes the region `k`-atomic, or None if the search runs out of
        steps.
        """
        failed: set[Any] = set()
        order = sorted(range(len(self.region)), key=lambda n: -self.region[n].first_completion)

        def extend(left: int, due: tuple[int, ...]) -> bool | None:
            """Try to order the clusters in the bit set `left`. Those in `due[i]` must be among the next i
            placed.
            """
            if not left:
                return True
            for more, those in enumerate(due):
                if (those & left).bit_count() > more:
                    return False
            state = (left, tuple(those & left for those in due))
            if state in failed:
                return False
            for n in order:
                bit = 1 << n
                if not left & bit or self.successor_masks[n] & left:
                    continue
                self.steps_left -= 1
                if self.steps_left < 0:
                    return None
                rest = left & ~bit
                # Clusters that this write makes stale must be placed within the next k - 1 steps.
                fits = extend(rest, (*due[1:], due[-1] | self.made_stale_by[n]))
                if fits is not False:
                    return fits
            failed.add(state)
            return False

        return extend(self.all_clusters_mask, (0,) * k)
