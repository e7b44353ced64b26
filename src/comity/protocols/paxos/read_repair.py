"""Background repair of the keys that clients read locally.

A write ends once a quorum has accepted it, so nothing else would update a replica that has missed it.
"""

from __future__ import annotations

from comity.protocols.paxos.reading import Reads
from comity.protocols.paxos.slots import PendingOperation
from comity.protocols.paxos.timers import Timed
from comity.replica.registers import CLIENT
from comity.units import MIB

SAMPLE_KEYS = 256
SAMPLE_BYTES = MIB
"""The limits on the checks of one interval. The last value may exceed the size."""


class ReadRepair(Timed):
    """Once in `retry_max_ns`, repeats a uniform sample of the local reads through a quorum."""

    __slots__ = ("_checks", "_random", "_read_count", "_reads", "_sample")

    def __init__(self, reads: Reads) -> None:
        super().__init__()
        self._reads = reads
        self._random = reads.common.context.stream("paxos.repair")
        self._sample: list[bytes] = []
        self._read_count = 0
        self._checks: list[PendingOperation] = []

    def on_local_read(self, now_ns: int, key: bytes) -> None:
        """Offer a key to the sample, by reservoir sampling."""
        if not self._sample and not self._checks:
            self._arm(now_ns)
        self._read_count += 1
        if len(self._sample) < SAMPLE_KEYS:
            self._sample.append(key)
        elif (at := self._random.below(self._read_count)) < SAMPLE_KEYS:
            self._sample[at] = key

    def on_timer(self, now_ns: int, timer: Timed) -> None:
        """Start to check the sample, unless the checks of the last one are still running."""
        if not all(check.abandoned for check in self._checks):
            self._arm(now_ns)
            return
        reads, keys = self._reads, self._random.shuffled(list(dict.fromkeys(self._sample)))
        self._checks, self._sample, self._read_count = [], [], 0
        room = SAMPLE_BYTES
        while keys and room > 0 and reads.quorums.active:
            key = keys.pop()
            room -= len(reads.acceptors.disk.cells.get(CLIENT + key) or b"")
            self._checks.append(PendingOperation(0, None, is_repair=True))
            reads.add(now_ns, key, self._checks[-1])
        if self._checks:
            self._arm(now_ns)

    def on_view_change(self) -> None:
        """Give up the checks, including those of this turn, because the replica may have left the group."""
        for check in self._checks:
            check.abandoned = True
        self._checks = []

    @property
    def backlog(self) -> int:
        """The number of sampled reads whose checks have not ended."""
        return len(self._sample) + sum(not check.abandoned for check in self._checks)

    def _arm(self, now_ns: int) -> None:
        self._reads.common.timers.arm(self, now_ns + self._reads.options.retry_max_ns)
