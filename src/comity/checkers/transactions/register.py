"""Dependency inference for rw-register, where a read identifies its writer but says little about version
order.

Two things are certain (Alvaro & Kingsbury 2020, section 4.3): the initial version comes first, and a write
that follows a read of the key in one transaction comes after the version read.
"""

from collections.abc import Hashable, Iterator
from typing import Any

from comity.checkers.datatypes.base import show
from comity.checkers.history import History, Outcome
from comity.checkers.transactions.facts import (
    ROOT,
    ExternalRead,
    Finding,
    HistoryFacts,
    VersionGroup,
    lost_updates,
)
from comity.checkers.transactions.graph import RW, WR, WW, Evidence, Graph
from comity.checkers.transactions.problem import READ, WRITE, Transaction, Transactions, unsuitable

MAX_INITIAL_RW_EDGES_PER_KEY = 10_000
"""A key that would need more rw edges than this from readers of its initial version gets none of them."""


class RegisterFacts(HistoryFacts):
    """The known partial order of register versions.

    It records which transactions read each version and then wrote its key, and for each key the writers whose
    version has no known predecessor.
    """

    def __init__(self, transactions: Transactions) -> None:
        super().__init__(transactions)
        self.updaters_by_version: dict[tuple[Hashable, Any], list[int]] = {}
        """Maps (key, version) to the transactions that read that version and then wrote the key."""
        self.blind_writers: dict[Hashable, list[int]] = {}
        self.predecessor_versions: dict[tuple[int, Hashable], Any] = {}
        """Maps (a writer's position, key) to the version that it read before writing."""
        self.versions: dict[Hashable, list[Any]] = {}
        """The final value that each writer of a key wrote, in no meaningful order."""

    def add_dependency_edges(self, graph: Graph) -> None:
        for (key, version), places in self.updaters_by_version.items():
            for place in places:
                why = Evidence(key, version, self.last_write[place, key])
                graph.add(self.writer[key, version], place, WW, why)
        crowded = self._keys_over_edge_limit()
        for read in self.reads:
            key, version = read.key, read.version
            if version is None:
                nexts = [] if key in crowded else self.blind_writers.get(key, [])
            else:
                if (key, version) not in self.writer:
                    continue
                graph.add(self.writer[key, version], read.transaction, WR, Evidence(key, version, version))
                nexts = self.updaters_by_version.get((key, version), [])
            for place in nexts:
                why = Evidence(key, version, self.last_write[place, key])
                graph.add(read.transaction, place, RW, why)

    def _keys_over_edge_limit(self) -> set[Hashable]:
        """Return the keys with too many rw edges from initial-version readers to blind writers.

        These edges are omitted from the graph; the version-order search derives them.
        """
        readers: dict[Hashable, int] = {}
        for read in self.reads:
            if read.version is None:
                readers[read.key] = readers.get(read.key, 0) + 1
        return {
            key
            for key, count in readers.items()
            if count * len(self.blind_writers.get(key, ())) > MAX_INITIAL_RW_EDGES_PER_KEY
        }

    unordered_versions_unread = False

    def groups(self) -> list[VersionGroup]:
        """Return one group per written key, with all its writers and the readers of each version."""
        readers: dict[Hashable, dict[int, list[int]]] = {}
        for read in self.reads:
            version = ROOT if read.version is None else self.writer.get((read.key, read.version))
            if version is not None:
                readers.setdefault(read.key, {}).setdefault(version, []).append(read.transaction)
        return [
            VersionGroup(key, [self.writer[key, value] for value in versions], readers.get(key, {}))
            for key, versions in self.versions.items()
        ]

    def certain_overwrites(self) -> Iterator[tuple[int, int]]:
        for (key, version), places in self.updaters_by_version.items():
            before = self.writer[key, version]
            if self.all[before].is_acknowledged:
                for place in places:
                    yield before, place


def register_facts(history: History, initial: Any = None) -> RegisterFacts:
    """Infer version orders and non-cycle anomalies. Raises `UnsuitableHistory` if a value is written to a key
    twice.
    """
    transactions = Transactions(history, WRITE)
    return _RegisterInference(transactions, initial).facts


class _RegisterInference:
    """Computes the `RegisterFacts` of an rw-register history when constructed."""

    def __init__(self, transactions: Transactions, initial: Any) -> None:
        self.facts = RegisterFacts(transactions)
        self.initial = initial
        self.intermediate: set[tuple[int, int]] = set()
        """(transaction, step) of each intermediate read (G1b). These reads imply no version order."""
        self.author: dict[tuple[Hashable, Any], Transaction] = {}
        """Maps (key, value) to the transaction that wrote it, whatever its outcome."""
        for transaction in (*transactions.all, *transactions.failed, *transactions.unknown):
            for f, key, value in transaction.steps:
                if f == WRITE:
                    if (key, value) in self.author:
                        raise unsuitable(transaction, f"{value!r} is written to key {key!r} more than once")
                    self.author[key, value] = transaction
        happened = {
            self.author[key, value].operation.index
            for t in transactions.all
            for f, key, value in t.steps
            if f == READ and (key, value) in self.author
        }
        transactions.add_observed(happened)
        for transaction in self.facts.all:
            for f, key, value in transaction.steps:
                if f == WRITE:
                    self.facts.writer[key, value] = transaction.place
                    self.facts.last_write[transaction.place, key] = value
        for (_, key), value in self.facts.last_write.items():
            self.facts.versions.setdefault(key, []).append(value)
        for transaction in self.facts.all:
            if transaction.is_acknowledged:
                self._check_reads(transaction)
        self._order_writes_after_reads()
        self.facts.findings.extend(lost_updates(self.facts))

    def _check_reads(self, transaction: Transaction) -> None:
        facts = self.facts
        own: dict[Hashable, Any] = {}
        seen: dict[Hashable, Any] = {}
        mine = {(key, value) for f, key, value in transaction.steps if f == WRITE}
        for step, (f, key, value) in enumerate(transaction.steps):
            if f == WRITE:
                own[key] = value
                continue
            if key in own:
                if own[key] != value:
                    explanation = f"{transaction.name} read {key!r} as {show(value)} after it had written "
                    explanation += show(own[key])
                    facts.findings.append(Finding("internal", (transaction,), explanation, key))
                continue
            if key in seen and seen[key] != value:
                explanation = (
                    f"{transaction.name} read {key!r} as {show(seen[key])} and then as {show(value)}"
                )
                facts.findings.append(Finding("internal", (transaction,), explanation, key, ("read-atomic",)))
            seen[key] = value
            if value is None or value == self.initial:
                facts.reads.append(ExternalRead(transaction.place, key, None, step))
                continue
            if (key, value) in mine:
                explanation = f"{transaction.name} read {value!r} from {key!r} before writing it"
                facts.findings.append(Finding("future-read", (transaction,), explanation, key))
                continue
            self._check_external_read(transaction, key, value, step)

    def _check_external_read(self, transaction: Transaction, key: Hashable, value: Any, step: int) -> None:
        facts = self.facts
        author = self.author.get((key, value))
        if author is None:
            explanation = f"{transaction.name} read {value!r} from {key!r}, which was never written"
            facts.findings.append(Finding("garbage-read", (transaction,), explanation, key))
            return
        if author.operation.outcome is Outcome.FAIL:
            explanation = (
                f"{transaction.name} read {value!r} from {key!r}, which {author.name} wrote before aborting"
            )
            facts.findings.append(Finding("G1a", (author, transaction), explanation, key))
            return
        last = facts.last_write[author.place, key]
        if last != value:
            explanation = (
                f"{transaction.name} read {value!r} from {key!r}, which {author.name} later overwrote "
            )
            explanation += f"with {last!r}"
            facts.findings.append(Finding("G1b", (author, transaction), explanation, key))
            self.intermediate.add((transaction.place, step))
        facts.reads.append(ExternalRead(transaction.place, key, last, step))

    def _order_writes_after_reads(self) -> None:
        """Order each transaction's write of a key after the version of that key which it read."""
        facts = self.facts
        for read in facts.reads:
            if (read.transaction, read.key) not in facts.last_write:
                continue
            if (read.transaction, read.step) in self.intermediate:
                continue
            if read.version is not None:
                facts.predecessor_versions[read.transaction, read.key] = read.version
                facts.updaters_by_version.setdefault((read.key, read.version), []).append(read.transaction)
        for place, key in facts.last_write:
            if (place, key) not in facts.predecessor_versions:
                facts.blind_writers.setdefault(key, []).append(place)
        self._report_cyclic_versions()

    def _report_cyclic_versions(self) -> None:
        """Report cycles in the version order. Each version has at most one known predecessor, so walking back
        finds them.
        """
        facts = self.facts
        done: set[tuple[int, Hashable]] = set()
        for start in facts.predecessor_versions:
            walk: dict[tuple[int, Hashable], int] = {}
            node = start
            while node in facts.predecessor_versions and node not in done and node not in walk:
                walk[node] = len(walk)
                node = (facts.writer[node[1], facts.predecessor_versions[node]], node[1])
            if node in walk:
                key = node[1]
                involved = tuple(facts.all[place] for place, _ in list(walk)[walk[node] :])
                explanation = f"the versions of {key!r} form a cycle: "
                explanation += ", ".join(
                    f"{t.name} wrote {facts.last_write[t.place, key]!r}" for t in involved
                )
                facts.findings.append(Finding("cyclic-versions", involved, explanation, key))
            done.update(walk)
