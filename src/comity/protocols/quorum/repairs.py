"""Read repair (Dynamo 5): replicas that answered a read with less than the newest are sent it, afterwards."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator

import msgspec

from comity.protocols.quorum.local_store import LocalStore
from comity.protocols.quorum.phases import Phase
from comity.protocols.quorum.versions import Copy
from comity.replica import NodeId

LATE_BYTES = 16 << 10
"""What late answers tell of a longer copy is left to anti-entropy: until then it would have to be kept."""

Repair = tuple[NodeId, bytes, Copy]
"""(node, key, copy): what is to be sent."""


class Finished(msgspec.Struct):
    """A read that was answered, and whose late answers may show a stale replica, or a newer copy."""

    key: bytes
    copy: Copy
    """The newest so far."""
    waiting: list[NodeId]
    """Nodes that have not answered yet."""
    level: list[NodeId]
    """Nodes that have that copy, or were sent it."""


class Repairs:
    """Reads that were answered and are still looked at."""

    def __init__(self, copies: LocalStore) -> None:
        self.copies = copies
        self.options = copies.options
        self.finished: OrderedDict[int, Finished] = OrderedDict()

    def after(self, key: bytes, phase: Phase, copy: Copy) -> Iterator[Repair]:
        """A read was answered: those that answered with less are sent the newest. The others are looked at
        when they answer."""
        if not self.options.read_repair or not phase.values:
            return
        members = phase.members()
        waiting = [node for node in members if node not in phase.answers]
        level = [node for node in members if node in phase.answers]
        for node in level:
            held = phase.answers[node]
            if held is None or held.entries != copy.entries:
                yield node, key, copy
        if waiting and copy.size_bytes <= LATE_BYTES:
            if len(self.finished) >= self.options.max_repairs:
                self.finished.popitem(last=False)
            self.finished[phase.number] = Finished(key, copy, waiting, level)

    def late(self, node: NodeId, number: int, cell: bytes | None) -> Iterator[Repair]:
        """An answer to a read that was answered: a stale replica is repaired, a newer one is learned from."""
        finished = self.finished.get(number)
        if finished is None or node not in finished.waiting:
            return
        finished.waiting.remove(node)
        if not finished.waiting:
            del self.finished[number]
        held = self.copies.read(node, None, cell)
        if held is None:
            return
        merged = self.copies.merge(finished.copy, held)
        if merged.entries != held.entries:
            yield node, finished.key, merged
        if merged.entries != finished.copy.entries:
            finished.copy = merged
            for other in finished.level:
                yield other, finished.key, merged
        finished.level.append(node)

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        count = len(self.finished)
        return "" if count <= self.options.max_repairs else f"{count} reads wait for late answers"
