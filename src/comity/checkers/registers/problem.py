"""A register history, indexed for the models weaker than linearizability.

It contains only ok operations and indeterminate writes that were read. An unread indeterminate write is
dropped, since it cannot help satisfy any model. One that was read follows its process's earlier operations
but does not precede the later ones, because it may take effect at any time after its invocation.
"""

from collections.abc import Hashable, Sequence
from functools import cached_property
from typing import Any, NamedTuple

from comity.checkers.datatypes.register import READS, WRITES
from comity.checkers.history import History, Operation, Outcome, Process
from comity.checkers.semantics import Semantics

INITIAL = -1
"""The sentinel in `RegisterHistory.writer` for a read that returned the initial value."""


class ThinAirRead(NamedTuple):
    """A read of a value that no successful or indeterminate write produced."""

    read: Operation
    write: Operation | None
    """The failed write of that value, if any."""


class RegisterHistory:
    """A register history as parallel lists, indexed by position in invocation order.

    `writer` holds the position of the write that a read returned (or `INITIAL`), and a write's own position.
    `session` holds the position of the process's previous ok operation, or -1. `positions` holds an
    operation's index within its process.
    """

    def __init__(self, history: History, semantics: Semantics) -> None:
        self.operations: list[Operation] = []
        self.is_write: list[bool] = []
        self.keys: list[Hashable] = []
        self.writer: list[int] = []
        self.session: list[int] = []
        self.positions: list[int] = []
        self.by_process: dict[Process, list[int]] = {}
        self.readers: dict[int, list[int]] = {}
        """Maps the position of each write that was read to the positions of its reads."""
        self.thin_air_read: ThinAirRead | None = None
        self.writes: list[int] = []
        """The positions of the writes; `writes[i]` has bit i in a bit set of writes."""
        self.deleted: dict[int, Operation] = {}
        self._index_operations(history, semantics)

    def _index_operations(self, history: History, semantics: Semantics) -> None:
        written: dict[tuple[Hashable, Any], Operation] = {}
        failed: dict[tuple[Hashable, Any], Operation] = {}
        for o in history.operations:
            if o.f in WRITES:
                chosen = failed if o.outcome is Outcome.FAIL else written
                chosen[o.key, comparison_key(o.value)] = o
        read: set[int] = set()
        initial = comparison_key(semantics.initial)
        sources: dict[int, Operation | None] = {}
        for o in history.operations:
            if o.f not in READS or o.outcome is not Outcome.OK:
                continue
            if o.result is None and semantics.nil_read == "wildcard":
                continue
            value = comparison_key(o.result)
            source = written.get((o.key, value))
            if source is None and value != initial:
                if self.thin_air_read is None:
                    self.thin_air_read = ThinAirRead(o, failed.get((o.key, value)))
                continue
            sources[o.index] = source
            if source is not None:
                read.add(source.index)
        places: dict[int, int] = {}
        last: dict[Process, int] = {}
        for o in history.operations:
            write = o.f in WRITES
            if o.outcome is Outcome.FAIL or (o.outcome is Outcome.INFO and not (write and o.index in read)):
                continue
            if not write and o.index not in sources:
                continue
            place = places[o.index] = len(self.operations)
            self.operations.append(o)
            self.is_write.append(write)
            self.keys.append(o.key)
            self.session.append(last.get(o.process, -1))
            chain = self.by_process.setdefault(o.process, [])
            self.positions.append(len(chain))
            chain.append(place)
            if o.outcome is Outcome.OK:
                last[o.process] = place
            if write:
                self.writes.append(place)
        for place, o in enumerate(self.operations):
            if self.is_write[place]:
                self.writer.append(place)
                continue
            source = sources[o.index]
            self.writer.append(INITIAL if source is None else places[source.index])
            if source is not None:
                self.readers.setdefault(self.writer[place], []).append(place)

    def __len__(self) -> int:
        return len(self.operations)

    @cached_property
    def bits(self) -> list[int]:
        """Return a distinct bit for each write and 0 for each read, by position.

        Memory is quadratic in the number of writes, so call `Budget.check_memory` first.
        """
        bits = [0] * len(self.operations)
        for number, place in enumerate(self.writes):
            bits[place] = 1 << number
        return bits

    @cached_property
    def key_masks(self) -> dict[Hashable, int]:
        """Return the bit set of the writes to each key."""
        masks: dict[Hashable, int] = {}
        for place in self.writes:
            masks[self.keys[place]] = masks.get(self.keys[place], 0) | self.bits[place]
        return masks

    def is_acknowledged(self, place: int) -> bool:
        """Return True if the operation is ok, and so precedes the later operations of its process."""
        return self.operations[place].outcome is Outcome.OK

    def writes_in(self, mask: int) -> list[int]:
        """Return the positions of the writes in the bit set `mask`."""
        found = []
        while mask:
            low = mask & -mask
            found.append(self.writes[low.bit_length() - 1])
            mask ^= low
        return found


def applies(history: History, semantics: Semantics) -> bool:
    """Return True if the history has only reads and writes, and each key's written and initial values are
    distinct. Failed writes are ignored.
    """
    seen: set[tuple[Hashable, Any]] = set()
    initial = comparison_key(semantics.initial)
    for o in history.operations:
        if o.f in WRITES:
            if o.outcome is Outcome.FAIL:
                continue
            value = comparison_key(o.value)
            if value == initial or (o.key, value) in seen:
                return False
            seen.add((o.key, value))
        elif o.f not in READS:
            return False
    return True


def comparison_key(value: Any) -> Any:
    """Return a comparison key under which True differs from 1, while 1.0 still equals 1."""
    return ("bool", value) if isinstance(value, bool) else value


def in_order(operations: Sequence[Operation]) -> tuple[Operation, ...]:
    """Return the operations deduplicated and sorted by invocation."""
    return tuple(sorted({o.index: o for o in operations}.values(), key=lambda o: o.index))
