"""Mutants of catching up under writes."""

import msgspec

from comity.node.groups.log.segment_scan import SegmentScan
from comity.replica.logged.backlog import Backlog
from comity.replica.logged.chunk_window import ChunkWindow
from comity.replica.logged.messages import Entry
from comity.replica.logged.recovery import Appended
from comity.simulator.mutants.mutation import Mutant


def _keep_nothing(self: Backlog, after: int, last: int) -> None:
    self.clear()


def _never_grow(self: ChunkWindow, rtt_ns: int, was_resent: bool) -> None:
    self.chunks = 1


def _collect_later_terms_too(self: SegmentScan, records: list[tuple[int, bytes]]) -> bool:
    for index, data in records:
        if index == self.page.last + 1:
            record = msgspec.msgpack.decode(data, type=Appended)
            if record.term >= self._run.term:
                self.page.append(Entry(record.term, record.kind, record.payload))
                if index == self._run.last or self.page.size_bytes >= self._max_bytes:
                    return True
    return False


MUTANTS = (
    Mutant(
        name="snapshot-outlasts-log",
        wrong="a snapshot takes a round trip for each chunk, and later entries are dropped meanwhile",
        rule="a replica catches up while the writes continue",
        replacements=((Backlog, "keep", _keep_nothing), (ChunkWindow, "on_ack", _never_grow)),
        workload="load",
        theme="catch-up",
    ),
    Mutant(
        name="scan-returns-replaced-entry",
        wrong="a scan of kept segments assumes that only an entry of a higher term can replace another",
        rule="an uncommitted entry can be replaced by one of a lower term (Raft, figure 8)",
        replacements=((SegmentScan, "_collect", _collect_later_terms_too),),
        workload="logs",
    ),
)
