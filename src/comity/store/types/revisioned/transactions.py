"""Runs puts, deletions and ranges, alone or as a transaction, and encodes their replies.

As in etcd, all comparisons see the state before the transaction, also the nested ones. So `plan` can choose
every branch and find every error first, and `run` cannot fail.
"""

from itertools import pairwise
from typing import NamedTuple

from comity.formats.etcd_limits import MAX_TXN_PARTS, TXN_OPS
from comity.formats.versions import WITH_GUARDED_STORES
from comity.store.errors import CommandError
from comity.store.types.revisioned import errors, ranges, space
from comity.store.types.revisioned.layout import ENTRY, NUMBER, NUMBER_BYTES, Span
from comity.store.types.revisioned.ranges import PAGE_ROWS, Budget, Page, encode_row, row_of
from comity.store.types.revisioned.requests import (
    CREATE,
    LEASE,
    MOD,
    VALUE,
    VERSION,
    Comparison,
    Delete,
    Put,
    Range,
    Transaction,
)
from comity.store.types.revisioned.versions import STEP_NAMES, RevisionedMap

TRANSACTION_BYTES = 4 << 20
"""The page size that the ranges of a transaction share."""
MAX_SCANNED_NAMES = 100_000
"""The most names that a transaction compares, or counts one by one. That work cannot be split."""
MAX_SWEPT_SPANS = 256
"""A transaction with more spans deletes their names at once, because each span that it left to the sweep
would slow down every later step.
"""
_VALUE_VISITS = 10
"""Comparing a value counts as this many names, and as one more for each `_BYTES_PER_VISIT`."""
_BYTES_PER_VISIT = 512
_PLACES_IN_ENTRY = {MOD: 0, CREATE: 2, VERSION: 3, LEASE: 4}


class Branch(NamedTuple):
    """The operations that the comparisons of a transaction have chosen."""

    has_succeeded: bool
    steps: list[Put | Delete | Range | Branch]


def check_put(target: RevisionedMap, put: Put) -> None:
    """Raise `CommandError` if a put cannot run."""
    space.check_room(target)
    if put.lease and NUMBER.pack(put.lease) not in target.leases:
        raise CommandError(errors.NO_LEASE)
    if (put.keeps_value or put.keeps_lease) and target.entry_of(put.name) is None:
        raise CommandError(errors.NOT_FOUND)


def run_put(target: RevisionedMap, put: Put, earlier: bytes | None = None) -> bytes:
    """Run a put that has passed `check_put`. `earlier` is the name's entry at the time of that check."""
    name, value, lease, previous = put.name, put.value, put.lease, b""
    if put.wants_previous or put.keeps_value or put.keeps_lease:
        entry = target.entry_of(name)
        if entry and put.wants_previous:
            previous = encode_row(row_of(name, entry, target.value_of(name, entry)))
        if kept := entry or earlier:
            value = target.value_of(name, kept) if put.keeps_value else value
            lease = NUMBER.unpack(kept[-NUMBER_BYTES:])[0] if put.keeps_lease else lease
        target.ctx.add_finished_work(len(previous) + len(value), 0)
    target.put(name, value, lease)
    return b"*%d\r\n:%d\r\n%b" % (2 if previous else 1, target.header.revision, previous)


def run_range(source: RevisionedMap, request: Range, budget: Budget) -> bytes:
    """Run a range that has passed `ranges.check`."""
    page = ranges.read(source, request, budget)
    return b"*5\r\n:%d\r\n:%d\r\n:%d\r\n%b" % (source.header.revision, page.count, page.has_more, _rows(page))


def _rows(page: Page) -> bytes:
    rows = b"".join(map(encode_row, page.rows))
    return b"$%d\r\n%b\r\n*%d\r\n%b" % (len(page.cursor), page.cursor, len(page.rows), rows)


class Run:
    """One execution of a transaction, or of a single deletion."""

    def __init__(self, target: RevisionedMap, budget: Budget) -> None:
        self._map, self._budget = target, budget
        self._compared = Budget(visits=MAX_SCANNED_NAMES)
        self._spans: list[Span] = []
        """What the chosen operations delete, apart from single names."""
        self._ranges: list[Range] = []
        """The chosen ranges. As in etcd, the error of any put comes before theirs."""
        self._kept: dict[bytes, bytes | None] = {}
        """The entries that puts keep a part of. A deletion earlier in the transaction may remove one."""
        self._deletions_left = STEP_NAMES
        self._step_count = 0

    def transaction(self, transaction: Transaction) -> bytes:
        branch = self._plan(transaction)
        for each in self._ranges:
            ranges.check(self._map, each)
        self._check_deletions()
        if self._map.ctx.format >= WITH_GUARDED_STORES:
            # Otherwise each step of a long transaction could need a page, and a round trip, of its own.
            further_steps = max(0, self._step_count - TXN_OPS)
            self._budget.rows += further_steps
            self._budget.visits += further_steps
        return self._run(branch)

    def deletion(self, delete: Delete) -> bytes:
        self._check(delete)
        self._check_deletions()
        return self._delete(delete)

    # -- before any change

    def _plan(self, transaction: Transaction) -> Branch:
        holds = all(map(self._holds, transaction.comparisons))
        chosen = transaction.then if holds else transaction.otherwise
        self._step_count += len(chosen)
        return Branch(
            holds,
            [self._plan(each) if isinstance(each, Transaction) else self._check(each) for each in chosen],
        )

    def _check(self, step: Put | Delete | Range) -> Put | Delete | Range:
        if isinstance(step, Put):
            if step.keeps_value or step.keeps_lease:
                self._kept[step.name] = self._map.entry_of(step.name)
                if self._kept[step.name] is None:  # Only in a transaction, etcd checks this before the lease.
                    raise CommandError(errors.NOT_FOUND)
            check_put(self._map, step)
        elif isinstance(step, Range):
            self._ranges.append(step)
        elif not step.span.is_single:
            self._spans.append(step.span)
        return step

    def _check_deletions(self) -> None:
        if not self._spans:
            return
        sizes = list(map(self._map.size_of, self._spans))
        if sum(sizes) > STEP_NAMES and self._map.header.deletions:
            raise CommandError(errors.BUSY)
        if len(sizes) > MAX_SWEPT_SPANS and self._map.ctx.format >= WITH_GUARDED_STORES:
            if sum(sizes) > MAX_SCANNED_NAMES:
                raise CommandError(errors.TOO_MANY_SPANS)
            self._deletions_left = MAX_SCANNED_NAMES + MAX_TXN_PARTS
        elif sum(sizes) > MAX_SCANNED_NAMES:
            spans = [span for span, size in zip(self._spans, sizes, strict=True) if size]
            if any(a.overlaps(b) for a, b in pairwise(sorted(spans, key=lambda span: span.start))):
                raise CommandError(errors.TOO_MUCH_OVERLAP)

    def _holds(self, comparison: Comparison) -> bool:
        """Return whether all names in the span pass. If it has none, they count as one with zeros."""
        source, budget, field = self._map, self._compared, comparison.field
        rest: Span | None = comparison.span
        is_empty = True
        while rest:
            if rest.is_single:
                entry = source.entry_of(rest.start)
                found, rest = [(rest.start, entry)] if entry else [], None
            else:
                found, rest = ranges.scan(source, rest, source.next_position, PAGE_ROWS, budget)
            is_empty = is_empty and not found
            for name, entry in found:
                if field == VALUE:
                    actual = source.value_of(name, entry)
                    budget.visits -= _VALUE_VISITS + len(actual) // _BYTES_PER_VISIT
                else:
                    actual = ENTRY.unpack(entry)[_PLACES_IN_ENTRY[field]]
                if not comparison.relation(actual, comparison.operand):
                    return False
                if budget.visits < 0:
                    break
            if budget.visits < 0:
                raise CommandError(errors.TOO_MUCH_COMPARED)
        return not is_empty or (field != VALUE and comparison.relation(0, comparison.operand))

    # -- changes

    def _run(self, branch: Branch) -> bytes:
        replies = []
        for step in branch.steps:
            if isinstance(step, Put):
                replies.append(run_put(self._map, step, self._kept.get(step.name)))
            elif isinstance(step, Range):
                replies.append(self._range(step))
            else:
                replies.append(self._delete(step) if isinstance(step, Delete) else self._run(step))
        head = self._map.header.revision, branch.has_succeeded, len(replies)
        return b"*3\r\n:%d\r\n:%d\r\n*%d\r\n%b" % (*head, b"".join(replies))

    def _range(self, request: Range) -> bytes:
        budget = self._budget
        withheld = max(0, budget.size - request.page_bytes) if request.page_bytes else 0
        budget.size -= withheld
        reply = run_range(self._map, request, budget)
        budget.size += withheld
        return reply

    def _delete(self, delete: Delete) -> bytes:
        target, span = self._map, delete.span
        page = ranges.read(target, Range(span), self._budget) if delete.wants_previous else Page([])
        count = 1 if span.is_single else target.size_of(span)
        # `_check_deletions` has not counted the names that this transaction puts.
        if span.is_single or count <= self._deletions_left or self._waits_for_sweep():
            found = target.existing(target.indexed(span, b"", count)[0])
            target.delete(found)
            self._deletions_left -= count
            count = len(found)
        else:
            if target.deletions_in(span):
                count = len(target.existing(target.indexed(span, b"", count)[0]))
            if count:
                target.delete_many(span)
        return b"*4\r\n:%d\r\n:%d\r\n%b" % (target.header.revision, count, _rows(page))

    def _waits_for_sweep(self) -> bool:
        """Return whether the map has a deletion of an earlier revision left."""
        deletions = self._map.header.deletions
        return (
            bool(deletions) and deletions[0].position[:NUMBER_BYTES] < self._map.next_position[:NUMBER_BYTES]
        )
