"""Dependency inference for list-append, where reads reveal the version order (Alvaro & Kingsbury
2020, 4.2).
"""

from collections.abc import Hashable
from functools import cached_property
from typing import Any

from comity.checkers.history import History, Outcome
from comity.checkers.transactions.facts import ExternalRead, Finding, HistoryFacts, lost_updates
from comity.checkers.transactions.problem import APPEND, READ, Transaction, Transactions, unsuitable


def append_facts(history: History) -> HistoryFacts:
    """Infer version orders and non-cycle anomalies. Raises `UnsuitableHistory` if a value is appended to a
    key twice.
    """
    transactions = Transactions(history, APPEND)
    found = _AppendInference(transactions)
    return found.facts


class _AppendInference:
    """Computes the `HistoryFacts` of a list-append history when constructed."""

    def __init__(self, transactions: Transactions) -> None:
        self.facts = HistoryFacts(transactions)
        self.author: dict[tuple[Hashable, Any], Transaction] = {}
        """Maps (key, value) to the transaction that appended it, whatever its outcome."""
        for transaction in (*transactions.all, *transactions.failed, *transactions.unknown):
            for f, key, value in transaction.steps:
                if f == APPEND:
                    if (key, value) in self.author:
                        raise unsuitable(transaction, f"{value!r} is appended to key {key!r} more than once")
                    self.author[key, value] = transaction
        self.longest_reads: dict[Hashable, tuple[Any, ...]] = {}
        self.longest_readers: dict[Hashable, Transaction] = {}
        """For each key, the transaction that made its longest read."""
        happened = self._collect_longest_reads(transactions)
        transactions.add_observed(happened)
        self._infer_facts()

    def _collect_longest_reads(self, transactions: Transactions) -> set[int]:
        """Record each key's longest read, and return the indices of indeterminate transactions whose appends
        were read.
        """
        unknown = {t.operation.index for t in transactions.unknown}
        happened: set[int] = set()
        longest = self.longest_reads
        for transaction in transactions.all:
            for f, key, value in transaction.steps:
                if f == READ:
                    elements = _elements(transaction, value)
                    if len(elements) > len(longest.get(key, ())):
                        longest[key] = elements
                        self.longest_readers[key] = transaction
        if not unknown:
            return happened
        differing = set(longest.items())
        for transaction in transactions.all:
            for f, key, value in transaction.steps:
                if f == READ and value and value != longest[key][: len(value)]:
                    differing.add((key, value))
        for key, elements in differing:
            for element in elements:
                author = self.author.get((key, element))
                if author is not None and author.operation.index in unknown:
                    happened.add(author.operation.index)
        return happened

    def _infer_facts(self) -> None:
        facts = self.facts
        self.valid_prefix_lengths = {key: self._valid_prefix_length(key) for key in self.longest_reads}
        for key in {
            key for t in facts.all for f, key, _ in t.steps if f == READ
        } - self.valid_prefix_lengths.keys():
            self.valid_prefix_lengths[key] = 0
        self.place_of = {
            (key, element): place
            for key, elements in self.longest_reads.items()
            for place, element in enumerate(elements)
        }
        for transaction in facts.all:
            if transaction.is_acknowledged:
                self._check_reads(transaction)
        committed = {t.operation.index for t in facts.all}
        for key, elements in self.longest_reads.items():
            self._record_version_order(key, elements, committed)
        known = {key: frozenset(order) for key, order in facts.order.items()}
        for transaction in facts.all:
            for f, key, value in transaction.steps:
                if f == APPEND:
                    facts.writer[key, value] = transaction.place
                    facts.last_write[transaction.place, key] = value
                    if value not in known.get(key, ()):
                        facts.unordered_versions.setdefault(key, []).append(value)
        for key in facts.unordered_versions:
            facts.order.setdefault(key, [])
        self._check_own_append_order()
        for key in {f.key for f in facts.findings if f.anomaly == "incompatible-order"}:
            if self._has_no_version_order(key):
                facts.unorderable_keys.add(key)
        self._report_intermediate_reads()
        facts.findings.extend(lost_updates(facts))

    def _valid_prefix_length(self, key: Hashable) -> int:
        """Return the length of the longest prefix of the key's longest read without garbage, aborted or
        duplicate elements.
        """
        seen: set[Any] = set()
        for place, element in enumerate(self.longest_reads[key]):
            author = self.author.get((key, element))
            if author is None or author.operation.outcome is Outcome.FAIL or element in seen:
                return place
            seen.add(element)
        return len(self.longest_reads[key])

    def _has_own_append(self, transaction: Transaction, key: Hashable, length: int) -> bool:
        """Return True if one of the transaction's own appends is among the first `length` elements of the
        key.
        """
        return any(
            f == APPEND and named == key and self.place_of.get((key, value), length) < length
            for f, named, value in transaction.steps
        )

    def _record_version_order(self, key: Hashable, elements: tuple[Any, ...], committed: set[int]) -> None:
        """Record the key's version order, omitting elements that no committed transaction appended.

        Report committed appends that follow aborted ones (dirty updates).
        """
        facts, reader = self.facts, self.longest_readers[key]
        order: list[Any] = []
        aborted: Transaction | None = None
        for element in elements:
            author = self.author.get((key, element))
            if author is None or author.operation.index not in committed:
                aborted = author or aborted
                continue
            if aborted is not None:
                explanation = (
                    f"{author.name} appended {element!r} to {key!r} after an element appended by "
                    f"{aborted.name}, which aborted"
                )
                facts.findings.append(Finding("dirty-update", (aborted, author, reader), explanation, key))
                aborted = None
            order.append(element)
        facts.order[key] = list(dict.fromkeys(order))

    def _check_reads(self, transaction: Transaction) -> None:
        """Check one transaction's internal consistency, and process its external reads."""
        facts = self.facts
        own: dict[Hashable, tuple[Any, ...]] = {}
        seen: dict[Hashable, tuple[Any, ...]] = {}
        for step, (f, key, value) in enumerate(transaction.steps):
            mine = own.get(key, ())
            if f == APPEND:
                own[key] = (*mine, value)
                continue
            elements = _elements(transaction, value)
            others = elements[: len(elements) - len(mine)] if mine else elements
            if mine and (len(elements) < len(mine) or elements[len(others) :] != mine):
                explanation = (
                    f"{transaction.name} read {key!r} as {list(elements)[-8:]} after it had appended "
                )
                explanation += f"{list(mine)[-8:]}"
                facts.findings.append(Finding("internal", (transaction,), explanation, key))
                continue
            before = seen.get(key)
            if before is not None and before != others:
                explanation = (
                    f"{transaction.name} read {key!r} as {list(elements)[-8:]}, but its earlier reads and "
                )
                explanation += f"appends imply {[*before, *mine][-8:]}"
                facts.findings.append(Finding("internal", (transaction,), explanation, key, ("read-atomic",)))
            seen[key] = others
            self._check_external_read(transaction, key, others, elements, None if mine else step)

    def _check_external_read(
        self,
        transaction: Transaction,
        key: Hashable,
        others: tuple[Any, ...],
        elements: tuple[Any, ...],
        step: int | None,
    ) -> None:
        """Check and record a read of `elements`, of which `others` were appended by other transactions.

        `step` is the read's position in the transaction. It is None if the read follows an own append, in
        which case the append order already implies its dependencies.
        """
        facts = self.facts
        longest = self.longest_reads.get(key, ())
        agrees = elements == longest[: len(elements)]
        if (
            agrees
            and len(elements) <= self.valid_prefix_lengths[key]
            and not self._has_own_append(transaction, key, len(others))
        ):
            if step is not None:
                version = others[-1] if others else None
                facts.reads.append(ExternalRead(transaction.place, key, version, step))
            return
        if not agrees:
            reader = self.longest_readers[key]
            explanation = (
                f"{transaction.name} read {key!r} as {list(elements)[-8:]} and {reader.name} read it "
                f"as {list(longest)[-8:]}: neither is a prefix of the other"
            )
            facts.findings.append(Finding("incompatible-order", (transaction, reader), explanation, key))
        if len(set(elements)) != len(elements):
            explanation = f"{transaction.name} read an element of {key!r} twice: {list(elements)[-8:]}"
            facts.findings.append(Finding("duplicate-elements", (transaction,), explanation, key))
        version = others[-1] if others else None
        for element in others:
            author = self.author.get((key, element))
            if author is None:
                explanation = f"{transaction.name} read {element!r} from {key!r}, which was never appended"
                facts.findings.append(Finding("garbage-read", (transaction,), explanation, key))
            elif author is transaction:
                explanation = f"{transaction.name} read {element!r} from {key!r} before appending it"
                facts.findings.append(Finding("future-read", (transaction,), explanation, key))
            elif author.operation.outcome is Outcome.FAIL:
                explanation = (
                    f"{transaction.name} read {element!r} from {key!r}, which {author.name} appended "
                )
                explanation += "before aborting"
                facts.findings.append(Finding("G1a", (author, transaction), explanation, key))
        if step is None:
            return
        while version is not None:
            author = self.author.get((key, version))
            if author is not None and author is not transaction and author.place >= 0:
                break
            others = others[:-1]
            version = others[-1] if others else None
        facts.reads.append(ExternalRead(transaction.place, key, version, step))

    @cached_property
    def _committed_appends(self) -> dict[Hashable, dict[Any, Transaction]]:
        """Map each key to the values appended by ok transactions, and each value to its transaction."""
        found: dict[Hashable, dict[Any, Transaction]] = {}
        for (key, value), transaction in self.author.items():
            mine = found.setdefault(key, {})
            if transaction.is_acknowledged:
                mine[value] = transaction
        return found

    @cached_property
    def _committed_reads(self) -> dict[Hashable, list[tuple[Any, ...]]]:
        """Map each key to the lists that ok transactions read."""
        found: dict[Hashable, list[tuple[Any, ...]]] = {}
        for transaction in self.facts.all:
            for f, key, value in transaction.steps if transaction.is_acknowledged else ():
                if f == READ:
                    found.setdefault(key, []).append(value or ())
        return found

    def _has_no_version_order(self, key: Hashable) -> bool:
        """Return True if the key's reads fit no single version order even when restricted to ok transactions'
        appends.

        Such reads say nothing about the order of writes.
        """
        sure = self._committed_appends.get(key, {})
        reads = [tuple(e for e in elements if e in sure) for elements in self._committed_reads.get(key, [()])]
        longest = max(reads, key=len)
        if any(read != longest[: len(read)] for read in reads):
            return True
        last: dict[int, int] = {}
        for element in longest:
            t = sure[element]
            mine = [value for f, named, value in t.steps if f == APPEND and named == key]
            count = last.get(t.place, 0)
            if count >= len(mine) or mine[count] != element:
                return True
            last[t.place] = count + 1
        return False

    def _check_own_append_order(self) -> None:
        """Report reads that show a transaction's appends to a key out of order, or a later one without an
        earlier one.
        """
        facts = self.facts
        for transaction in facts.all:
            last: dict[Hashable, tuple[Any, int]] = {}
            for f, key, value in transaction.steps:
                if f != APPEND or key not in self.longest_reads:
                    continue
                place = self.place_of.get((key, value), len(self.place_of) + 1)
                before = last.get(key)
                if before is not None and place < before[1]:
                    explanation = (
                        f"{transaction.name} appended {before[0]!r} to {key!r} and then {value!r}, but "
                    )
                    explanation += (
                        f"{self.longest_readers[key].name} read the second without the first before it"
                    )
                    involved = (transaction, self.longest_readers[key])
                    facts.findings.append(Finding("incompatible-order", involved, explanation, key))
                last[key] = (value, place)

    def _report_intermediate_reads(self) -> None:
        """Report intermediate reads (G1b): reads of a version that its transaction later modified."""
        facts = self.facts
        for read in facts.reads:
            if read.version is None:
                continue
            author = facts.writer.get((read.key, read.version))
            if author is None or author == read.transaction:
                continue
            last = facts.last_write[author, read.key]
            if last != read.version:
                reader, writer = facts.all[read.transaction], facts.all[author]
                explanation = (
                    f"{reader.name} read {read.key!r} ending in {read.version!r}, an intermediate "
                    f"state: {writer.name} then appended {last!r}"
                )
                facts.findings.append(Finding("G1b", (writer, reader), explanation, read.key))


def _elements(transaction: Transaction, value: Any) -> tuple[Any, ...]:
    if value is None:
        return ()
    if not isinstance(value, tuple):
        raise unsuitable(transaction, f"a read of a list must return a list, not {value!r}")
    return value
