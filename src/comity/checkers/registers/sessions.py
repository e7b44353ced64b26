"""The four session guarantees, each checked in one pass over every process's reads.

Douglas Terry and others, "Session Guarantees for Weakly Consistent Replicated Data", PDIS 1994. They are
stated per process, with monotonic writes and writes-follow-reads limited to what single-key reads can observe
(docs/reference/consistency-models.md). One pass suffices because:

- Read your writes does not order a process's reads among themselves or before its later writes, and does not
  order other processes' writes at all. Those writes can go at the end of the view, so a read is illegal only
  if it returns the initial value or an own write despite a newer own write to the key.
- Monotonic reads relates keys only through the process's chain of reads. On each key, the reads of one write
  must be contiguous, and two writes of one session must not be read in reverse order.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Hashable
from typing import NamedTuple

from comity.checkers.history import Process
from comity.checkers.registers.problem import INITIAL, RegisterHistory
from comity.checkers.registers.saturation import Budget, Closure

DEADLINE_CHECK_INTERVAL = 4096


class Conflict(NamedTuple):
    """A violated session guarantee: the positions of the witness, the anomaly's name, and an explanation."""

    operations: tuple[int, ...]
    anomaly: str
    explanation: str


def read_your_writes(problem: RegisterHistory, budget: Budget) -> Conflict | None:
    """Return a conflict if a read misses an earlier write of its own process."""
    for process, chain in problem.by_process.items():
        newest: dict[Hashable, int] = {}
        budget.check_deadline()
        for place in chain:
            key = problem.keys[place]
            if problem.is_write[place]:
                if problem.is_acknowledged(place):
                    newest[key] = place
                continue
            own = newest.get(key)
            source = problem.writer[place]
            if own is None or source == own:
                continue
            if source == INITIAL:
                return Conflict(
                    (own, place),
                    "lost own write",
                    f"process {process} read the initial value after its own {_describe_write(problem, own)}",
                )
            theirs = problem.operations[source].process
            older = problem.positions[source] < problem.positions[own] and problem.is_acknowledged(source)
            if theirs == process and older:
                return Conflict(
                    (source, own, place),
                    "lost own write",
                    f"process {process} read its older {_describe_write(problem, source)} after "
                    "its own newer "
                    f"{_describe_write(problem, own)}",
                )
    return None


def monotonic_reads(problem: RegisterHistory, budget: Budget) -> Conflict | None:
    """Return a conflict if a process reads an older value of a key after a newer one."""
    for process, chain in problem.by_process.items():
        budget.check_deadline()
        current: dict[Hashable, tuple[int, int]] = {}
        left: dict[int, int] = {}
        furthest: dict[tuple[Hashable, Process], tuple[int, int]] = {}
        for place in chain:
            if problem.is_write[place]:
                continue
            key, source = problem.keys[place], problem.writer[place]
            before = current.get(key)
            if before is not None and before[0] != source:
                left[before[0]] = before[1]
            current[key] = (source, place)
            if source == INITIAL:
                if before is not None and before[0] != INITIAL:
                    return _non_monotonic_read(problem, process, before[1], place, "the initial value")
                continue
            if source in left:
                between = before[1] if before is not None else place
                return _non_monotonic_read(
                    problem,
                    process,
                    between,
                    place,
                    "a value that it had already seen overwritten",
                    left[source],
                )
            author = problem.operations[source].process
            newer = furthest.get((key, author))
            position = problem.positions[source]
            # An indeterminate write may take effect after its process's later writes.
            if newer is not None and position < newer[0] and problem.is_acknowledged(source):
                return _non_monotonic_read(
                    problem, process, newer[1], place, f"an older write of process {author}", source
                )
            if newer is None or position > newer[0]:
                furthest[key, author] = (position, place)
    return None


def _non_monotonic_read(
    problem: RegisterHistory, process: Process, newer: int, older: int, what: str, more: int = -1
) -> Conflict:
    """Build the conflict in which read `newer` is followed by read `older`; `more` is an extra witness."""
    sources = [problem.writer[newer], problem.writer[older]]
    places = [*(s for s in sources if s != INITIAL), newer, older, *([more] if more >= 0 else [])]
    return Conflict(
        tuple(dict.fromkeys(places)),
        "non-monotonic read",
        f"process {process} {_describe_read(problem, newer)} and then "
        f"{_describe_read(problem, older)}: {what}",
    )


class _WritesByProcessAndKey:
    """The ok writes of each process to each key, with their positions in program order."""

    def __init__(self, problem: RegisterHistory) -> None:
        self.positions: dict[tuple[Process, Hashable], list[int]] = {}
        """The index of each write within its process."""
        self.places: dict[tuple[Process, Hashable], list[int]] = {}
        """The index of each write in `RegisterHistory.operations`; parallel to `positions`."""
        self.authors: dict[Hashable, list[Process]] = {}
        """The processes that wrote each key."""
        for process, chain in problem.by_process.items():
            for place in chain:
                if problem.is_write[place] and problem.is_acknowledged(place):
                    key = problem.keys[place]
                    if (process, key) not in self.positions:
                        self.authors.setdefault(key, []).append(process)
                    self.positions.setdefault((process, key), []).append(problem.positions[place])
                    self.places.setdefault((process, key), []).append(place)


def monotonic_writes(problem: RegisterHistory, budget: Budget) -> Conflict | None:
    """Return a conflict if a process observes the writes of some session out of order."""
    chains = _WritesByProcessAndKey(problem)
    for process, chain in problem.by_process.items():
        budget.check_deadline()
        frontier: dict[Process, tuple[int, int]] = {}
        newest: dict[tuple[Process, Hashable], tuple[int, int]] = {}
        for place in chain:
            if problem.is_write[place]:
                continue
            key, source = problem.keys[place], problem.writer[place]
            if source == INITIAL:
                for author in chains.authors.get(key, ()):
                    seen = frontier.get(author)
                    positions = chains.positions[author, key]
                    if seen is not None and positions[0] < seen[0]:
                        missed = chains.places[author, key][0]
                        return _out_of_order(problem, process, author, seen[1], place, missed)
                continue
            author = problem.operations[source].process
            position = problem.positions[source]
            known = newest.get((author, key))
            bound = problem.is_acknowledged(source)
            if known is not None and position < known[0] and bound:
                return _out_of_order(problem, process, author, known[1], place, problem.writer[known[1]])
            seen = frontier.get(author)
            if seen is not None and position < seen[0] and bound:
                positions = chains.positions.get((author, key), [])
                after = bisect_right(positions, position)
                if after < bisect_left(positions, seen[0]):
                    missed = chains.places[author, key][after]
                    return _out_of_order(problem, process, author, seen[1], place, missed)
            if seen is None or position > seen[0]:
                frontier[author] = (position, place)
            if known is None or position > known[0]:
                newest[author, key] = (position, place)
    return None


def _out_of_order(
    problem: RegisterHistory, process: Process, author: Process, newer: int, older: int, missed: int
) -> Conflict:
    """Build the conflict in which read `older`, after read `newer`, misses `author`'s write `missed`."""
    sources = [problem.writer[newer], problem.writer[older], missed]
    places = [*(source for source in sources if source != INITIAL), newer, older]
    return Conflict(
        tuple(dict.fromkeys(places)),
        "writes out of order",
        f"process {process} {_describe_read(problem, newer)} and then "
        f"{_describe_read(problem, older)}, which misses the "
        f"earlier {_describe_write(problem, missed)} by process {author}",
    )


def writes_follow_reads(problem: RegisterHistory, causal: Closure, budget: Budget) -> Conflict | None:
    """Return a conflict if a process observes a write but misses a write that its author had read.

    `causal` is the closed causal order, which determines the order of traversal.
    """
    budget.check_memory(3 * len(problem), len(problem.writes))
    follows: dict[int, int] = {}
    had_read: dict[int, int] = {-1: 0}
    # The subset of `had_read` that is superseded by a dependent write to the same key.
    replaced: dict[int, int] = {-1: 0}
    later_writes = _later_masks(problem)
    seen: dict[Process, tuple[int, int, int]] = {}
    for count, place in enumerate(causal.preceding_writes):  # Topological order of causality.
        if count % DEADLINE_CHECK_INTERVAL == 0:
            budget.check_deadline()
        known, old = had_read[problem.session[place]], replaced[problem.session[place]]
        had_read[place], replaced[place] = known, old
        key, source = problem.keys[place], problem.writer[place]
        if problem.is_write[place]:
            follows[place] = known
            continue
        process = problem.operations[place].process
        required, shown, gone = seen.get(process, (0, 0, 0))
        if source == INITIAL:
            missed = required & problem.key_masks.get(key, 0)
        else:
            missed = (required | shown) & later_writes[source]
            if not missed and gone & problem.bits[source]:
                on_key = problem.writes_in((required | shown) & problem.key_masks[key])
                missed = next(problem.bits[w] for w in on_key if follows[w] & problem.bits[source])
        if missed:
            return _missed_dependency(
                problem, process, place, problem.writes_in(missed & -missed)[0], follows
            )
        if source != INITIAL:
            had_read[place] = known | problem.bits[source] | follows[source]
            older = replaced[source] | (follows[source] & problem.key_masks[key])
            replaced[place] = old | older
            seen[process] = (required | follows[source], shown | problem.bits[source], gone | older)
    return None


def _later_masks(problem: RegisterHistory) -> dict[int, int]:
    """Map each write to the bit set of its session's later writes to the same key."""
    masks: dict[int, int] = {}
    for chain in problem.by_process.values():
        later: dict[Hashable, int] = {}
        for place in reversed(chain):
            if problem.is_write[place]:
                key = problem.keys[place]
                masks[place] = later.get(key, 0) if problem.is_acknowledged(place) else 0
                later[key] = later.get(key, 0) | problem.bits[place]
    return masks


def _missed_dependency(
    problem: RegisterHistory, process: Process, read: int, missed: int, follows: dict[int, int]
) -> Conflict:
    """Build a writes-follow-reads conflict, including the earlier read that made `missed` a dependency."""
    witness = read
    for place in problem.by_process[process]:
        if place == read:
            break
        source = problem.writer[place]
        if problem.is_write[place] or source == INITIAL:
            continue
        if source == missed or follows[source] & problem.bits[missed]:
            witness = place
    sources = [problem.writer[witness], problem.writer[read], missed]
    places = [*(source for source in sources if source != INITIAL), witness, read]
    return Conflict(
        tuple(dict.fromkeys(places)),
        "write without what it followed",
        f"process {process} {_describe_read(problem, witness)}, which depends on the "
        f"{_describe_write(problem, missed)} "
        f"by process {problem.operations[missed].process}, and then {_describe_read(problem, read)}",
    )


def _describe_write(problem: RegisterHistory, place: int) -> str:
    o = problem.operations[place]
    return f"write of {'' if o.key is None else f'{o.key}='}{o.value!r}"


def _describe_read(problem: RegisterHistory, place: int) -> str:
    o = problem.operations[place]
    where = "" if o.key is None else f"{o.key}="
    return f"read {where}{'nothing' if o.result is None else repr(o.result)}"
