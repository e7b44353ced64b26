"""Read repair (Dynamo 5): after a read, send the newest copy to the replicas that returned an older one."""

from collections import OrderedDict
from collections.abc import Iterator

import msgspec

from comity.protocols.quorum.local_store import LocalStore
from comity.protocols.quorum.phases import Phase
from comity.protocols.quorum.versions import Copy
from comity.replica import NodeId

MAX_RETAINED_COPY_BYTES = 16 << 10
"""A larger copy is not kept in memory for late responses. Anti-entropy repairs those replicas instead."""

Repair = tuple[NodeId, bytes, Copy]
"""A copy to send to a stale replica: (node, key, copy)."""


class FinishedRead(msgspec.Struct):
    """A completed read whose late responses may still reveal a stale replica or a newer copy."""

    key: bytes
    copy: Copy
    """The merge of all responses so far."""
    waiting: list[NodeId]
    """Replicas that have not responded yet."""
    up_to_date: list[NodeId]
    """Replicas that have `copy` or have been sent it."""


class Repairs:
    """Computes read repairs, and remembers recent reads for their late responses."""

    def __init__(self, copies: LocalStore) -> None:
        self.copies = copies
        """This replica's store of versioned values."""
        self.options = copies.options
        self.finished_reads: OrderedDict[int, FinishedRead] = OrderedDict()
        """The reads that still await late responses, by phase number, oldest first."""

    def on_read(self, key: bytes, phase: Phase, copy: Copy) -> Iterator[Repair]:
        """Yield repairs for the replicas that returned a stale copy, and remember the read for late
        responses.
        """
        if not self.options.read_repair or not phase.values:
            return
        waiting, responded = [], []
        for node in phase.members():
            if node not in phase.answers:
                waiting.append(node)
                continue
            responded.append(node)
            held = phase.answers[node]
            if held is None or held.entries != copy.entries:
                yield node, key, copy
        if waiting and copy.size_bytes <= MAX_RETAINED_COPY_BYTES:
            if len(self.finished_reads) >= self.options.max_repairs:
                self.finished_reads.popitem(last=False)
            self.finished_reads[phase.number] = FinishedRead(key, copy, waiting, responded)

    def on_late_answer(self, node: NodeId, number: int, cell: bytes | None) -> Iterator[Repair]:
        """Yield repairs after a late response: for its sender if it is stale, and for the others if it is
        newer.
        """
        finished = self.finished_reads.get(number)
        if finished is None or node not in finished.waiting:
            return
        finished.waiting.remove(node)
        if not finished.waiting:
            del self.finished_reads[number]
        held = self.copies.decode_peer_copy(node, None, cell)
        if held is None:
            return
        if held == finished.copy:
            finished.up_to_date.append(node)
            return
        merged = self.copies.merge(finished.copy, held)
        if merged.entries != held.entries:
            yield node, finished.key, merged
        if merged.entries != finished.copy.entries:
            finished.copy = merged
            for other in finished.up_to_date:
                yield other, finished.key, merged
        finished.up_to_date.append(node)

    def find_violation(self) -> str:
        """Describe a violated invariant, or return "" if all hold."""
        count = len(self.finished_reads)
        return "" if count <= self.options.max_repairs else f"{count} read repairs exceed max_repairs"
