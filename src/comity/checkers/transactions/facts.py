"""Version orders, dependency edges and non-cycle anomalies inferred from a transactional history."""

from collections.abc import Hashable, Iterator, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from comity.checkers.datatypes.base import show
from comity.checkers.transactions.graph import PROCESS, REAL_TIME, RW, WR, WW, Evidence, Graph
from comity.checkers.transactions.problem import READ, Transaction, Transactions


class Finding(NamedTuple):
    """A non-cycle anomaly: its name, the transactions involved, and an explanation."""

    anomaly: str
    transactions: tuple[Transaction, ...]
    explanation: str
    key: Hashable = None
    violated_models: tuple[str, ...] = ()
    """The weakest models that forbid this finding, if they differ from the default for its anomaly."""


class ExternalRead(NamedTuple):
    """A transaction's read of state written by other transactions."""

    transaction: int
    """The reader's position in `HistoryFacts.all`."""
    key: Hashable
    version: Any
    """The version read (for lists, the last element), or None for the initial version. A read of a
    register's intermediate value counts as a read of that writer's final value.
    """
    step: int
    """The index of the read among the transaction's micro-operations."""


MAX_REAL_TIME_EDGES = 16
"""Maximum real-time edges into a transaction before a barrier node replaces them."""
ROOT = -1
"""A pseudo-transaction that stands for the writer of the last version before a key's unordered versions.
For registers, that is always the initial version.
"""


class VersionGroup(NamedTuple):
    """The unordered versions of one key: their writers, and the readers of each writer's version."""

    key: Hashable
    writers: list[int]
    readers: dict[int, list[int]]
    """Maps a writer's position (or `ROOT`) to the positions of the readers of its version."""


class HistoryFacts:
    """The transactions of a history and what is known about their versions.

    `order` holds each key's versions of known order, oldest first, without the initial version. The later
    versions, whose order is unknown, are kept separately. `writer` maps (key, value) to the writing
    transaction's position in `all`. `findings` holds the non-cycle anomalies.
    """

    def __init__(self, transactions: Transactions) -> None:
        self.transactions = transactions
        self.all: Sequence[Transaction] = transactions.all
        """The transactions known to have taken effect: ok ones, and indeterminate ones that were read."""
        self.writer: dict[tuple[Hashable, Any], int] = {}
        self.order: dict[Hashable, list[Any]] = {}
        self.unordered_versions: dict[Hashable, list[Any]] = {}
        self.reads: list[ExternalRead] = []
        self.findings: list[Finding] = []
        self.last_write: dict[tuple[int, Hashable], Any] = {}
        """Maps (a transaction's position, key) to the last value that it wrote or appended to the key."""
        self.unorderable_keys: set[Hashable] = set()
        """Keys whose reads fit no single version order."""

    unordered_versions_unread = True
    """True if versions of unknown order are never read. That holds for lists, but not for registers."""

    def groups(self) -> list[VersionGroup]:
        """Return a group for each key whose versions of unknown order have more than one writer."""
        found = []
        readers: dict[Hashable, list[int]] = {}
        for read in self.reads:
            if read.key in self.unordered_versions:
                order = self.order.get(read.key)
                if read.version == (order[-1] if order else None):
                    readers.setdefault(read.key, []).append(read.transaction)
        for key, tail in self.unordered_versions.items():
            order = self.order.get(key)
            last = self.writer[key, order[-1]] if order else None
            writers = list(dict.fromkeys(self.writer[key, value] for value in tail))
            writers = [writer for writer in writers if writer != last]
            if len(writers) > 1:
                found.append(VersionGroup(key, writers, {ROOT: list(dict.fromkeys(readers.get(key, ())))}))
        return found

    def certain_overwrites(self) -> Iterator[tuple[int, int]]:
        """Yield (earlier, later) for pairs of ok transactions where the later one certainly overwrote the
        earlier.
        """
        for key, order in self.order.items():
            if key not in self.unorderable_keys:
                places = [self.writer[key, value] for value in order]
                places = [place for place in places if self.all[place].is_acknowledged]
                yield from pairwise(places)
                for value in self.unordered_versions.get(key, ()) if places else ():
                    if self.all[self.writer[key, value]].is_acknowledged:
                        yield places[-1], self.writer[key, value]

    def graph(self) -> Graph:
        """Build the dependency graph, including process and real-time edges."""
        graph = Graph(len(self.all))
        self.add_dependency_edges(graph)
        add_process_and_real_time_edges(graph, self.all)
        return graph

    def add_dependency_edges(self, graph: Graph) -> None:
        """Add the ww, wr and rw edges that follow from the known version order."""
        position: dict[tuple[Hashable, Any], int] = {}
        for key, order in self.order.items():
            for place, value in enumerate(order):
                position[key, value] = place
            for before, after in pairwise(order):
                graph.add(self.writer[key, before], self.writer[key, after], WW, Evidence(key, before, after))
            last = order[-1] if order else None
            for value in self.unordered_versions.get(key, ()):
                if last is not None:
                    graph.add(self.writer[key, last], self.writer[key, value], WW, Evidence(key, last, value))
        for read in self.reads:
            key, version = read.key, read.version
            order = self.order.get(key, [])
            if version is not None:
                if (key, version) not in self.writer:
                    continue
                graph.add(self.writer[key, version], read.transaction, WR, Evidence(key, version, version))
            next_place = 0 if version is None else position.get((key, version), -2) + 1
            if next_place < 0:
                continue
            if next_place < len(order):
                following = order[next_place]
                graph.add(
                    read.transaction, self.writer[key, following], RW, Evidence(key, version, following)
                )
            else:
                for value in self.unordered_versions.get(key, ()):
                    graph.add(read.transaction, self.writer[key, value], RW, Evidence(key, version, value))


def writes_after(transaction: Transaction, key: Hashable, step: int) -> bool:
    """Return True if the transaction writes `key` after micro-operation `step`."""
    return any(f != READ and named == key for f, named, _ in transaction.steps[step + 1 :])


def lost_updates(facts: HistoryFacts) -> list[Finding]:
    """Find lost updates: several transactions read the same version of a key and then wrote it (Adya 1999,
    P4).
    """
    updaters: dict[tuple[Hashable, Any], list[int]] = {}
    for read in facts.reads:
        if (read.transaction, read.key) not in facts.last_write:
            continue
        if writes_after(facts.all[read.transaction], read.key, read.step):
            places = updaters.setdefault((read.key, read.version), [])
            if read.transaction not in places[-1:]:
                places.append(read.transaction)
    found = []
    for (key, version), places in updaters.items():
        if len(places) > 1:
            involved = tuple(facts.all[place] for place in places[:4])
            names = " and ".join(t.name for t in involved)
            explanation = f"{names} read {key!r} at the same version ({show(version)}) and "
            explanation += "then wrote it, so an update was lost"
            found.append(Finding("lost-update", involved, explanation, key))
    return found


def dirty_writes(facts: HistoryFacts) -> Graph:
    """Build the graph of certain ww edges between transactions known to have committed."""
    graph = Graph(len(facts.all))
    for before, after in facts.certain_overwrites():
        graph.add(before, after, WW)
    return graph


def find_g_cursor(facts: HistoryFacts) -> Finding | None:
    """Find a G-cursor anomaly (Adya 1999, section 4.3): another write between a transaction's read and write
    of a key.

    Only versions of known order are considered.
    """
    position = _positions(facts)
    for read in facts.reads:
        key, place = read.key, read.transaction
        own = facts.last_write.get((place, key))
        if own is None or not writes_after(facts.all[place], key, read.step):
            continue
        order = facts.order.get(key, [])
        start = 0 if read.version is None else position.get((key, read.version), len(order)) + 1
        between = order[start : position.get((key, own), len(order))]
        for value in between[:64]:
            writer = facts.writer[key, value]
            if writer != place:
                explanation = (
                    f"{facts.all[place].name} read {key!r} as {show(read.version)} and wrote {own!r}, but "
                )
                explanation += f"{facts.all[writer].name} had written {value!r} in between"
                return Finding("lost-update", (facts.all[writer], facts.all[place]), explanation, key)
    return None


def find_fractured_read(facts: HistoryFacts, in_order: bool) -> Finding | None:
    """Find a fractured read: a transaction saw one write of another transaction but missed a second.

    See Bailis 2014, "Scalable Atomic Visibility with RAMP Transactions". With `in_order`, the miss must come
    after the read that saw the write, which monotonic atomic view forbids too (Bailis 2013, "Highly Available
    Transactions").
    """
    position = _positions(facts)
    for mine in _reads_by_transaction(facts):
        place = mine[0].transaction
        for seen in mine:
            author = None if seen.version is None else facts.writer.get((seen.key, seen.version))
            if author is None or author == place:
                continue
            for missed in mine:
                written = facts.last_write.get((author, missed.key))
                if written is None or missed is seen or (in_order and missed.step < seen.step):
                    continue
                if _read_older_version(facts, position, missed, written):
                    reader, writer = facts.all[place], facts.all[author]
                    explanation = (
                        f"{reader.name} read {seen.key!r} as {writer.name} wrote it, but {missed.key!r} as "
                        f"it was before {writer.name} wrote {written!r}"
                    )
                    return Finding(
                        "vanishing-transaction" if in_order else "fractured-read",
                        (writer, reader),
                        explanation,
                        missed.key,
                    )
    return None


def atomic_read_orders(facts: HistoryFacts, in_order: bool) -> Iterator[tuple[Hashable, int, int]]:
    """Yield (key, earlier writer, later writer) for each version order that is required to avoid a fractured
    read.
    """
    for mine in _reads_by_transaction(facts):
        for seen in mine:
            author = None if seen.version is None else facts.writer.get((seen.key, seen.version))
            if author is None or author == seen.transaction:
                continue
            for other in mine:
                written = facts.last_write.get((author, other.key))
                if (
                    written is None
                    or other.version in {None, written}
                    or (in_order and other.step < seen.step)
                ):
                    continue
                later = facts.writer.get((other.key, other.version))
                if later is not None and later != author:
                    yield other.key, author, later


def _reads_by_transaction(facts: HistoryFacts) -> list[list[ExternalRead]]:
    """Return the external reads of each transaction that has more than one."""
    reads: dict[int, list[ExternalRead]] = {}
    for read in facts.reads:
        reads.setdefault(read.transaction, []).append(read)
    return [mine for mine in reads.values() if len(mine) > 1]


def _read_older_version(
    facts: HistoryFacts, position: dict[tuple[Hashable, Any], int], read: ExternalRead, written: Any
) -> bool:
    """Return True if `read` certainly returned a version older than `written`."""
    if read.version is None:
        return True
    if read.version == written:
        return False
    known = position.get((read.key, read.version))
    if known is None:
        return False
    return known < position.get((read.key, written), len(position) + 1)


def _positions(facts: HistoryFacts) -> dict[tuple[Hashable, Any], int]:
    """Map (key, value) to the version's index in its key's known order."""
    return {(key, value): place for key, order in facts.order.items() for place, value in enumerate(order)}


def add_process_and_real_time_edges(graph: Graph, transactions: Sequence[Transaction]) -> None:
    """Add the process edges and a transitive reduction of the real-time order.

    When many transactions completed before an invocation, their edges go through one barrier node, which
    keeps the number of edges per transaction bounded.
    """
    events: list[tuple[int, bool, int]] = []
    for transaction in transactions:
        if transaction.previous_in_session >= 0:
            graph.add(transaction.previous_in_session, transaction.place, PROCESS)
        operation = transaction.operation
        events.append((operation.invoked, False, transaction.place))
        if transaction.is_acknowledged and operation.completed is not None:
            events.append((operation.completed, True, transaction.place))
    events.sort()
    frontier: set[int] = set()
    before: dict[int, tuple[int, ...]] = {}
    for _, ended, place in events:
        if not ended:
            if len(frontier) > MAX_REAL_TIME_EDGES:
                barrier = graph.add_barrier()
                for earlier in sorted(frontier):
                    graph.add(earlier, barrier, REAL_TIME)
                frontier = {barrier}
            before[place] = tuple(sorted(frontier))
            for earlier in before[place]:
                graph.add(earlier, place, REAL_TIME)
        else:
            # Edges from this transaction now imply those from its real-time predecessors.
            frontier.difference_update(before[place])
            frontier.add(place)
