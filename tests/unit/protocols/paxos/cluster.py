"""A Paxos test cluster whose views the test issues in place of the metadata group."""

from collections.abc import Callable
from typing import Any

from tests.support.protocols import register_cluster as registers
from tests.support.protocols.cluster import MS, Faults
from tests.support.protocols.register_cluster import MemoryCells
from tests.unit.protocols.paxos.semantics import Commands

from comity.protocols.paxos import PaxosCore, PaxosOptions
from comity.protocols.paxos.messages import CODEC
from comity.replica import KeyOperation, Outcome

__all__ = ["FAST", "MS", "Cluster", "Faults", "MemoryCells"]

FAST = PaxosOptions(
    retry_ns=20 * MS,
    retry_max_ns=80 * MS,
    backoff_ns=4 * MS,
    backoff_max_ns=32 * MS,
    collect_ns=30 * MS,
    sweep_ns=50 * MS,
    sweep_keys=4,
    move_window=4,
)
CALM = Faults(delay=(MS // 10, MS), slow_delay=(100 * MS, 600 * MS), sync=(MS // 20, MS // 2))


class Cluster(registers.Cluster[PaxosCore]):
    """Nodes 1..n of one keyspace."""

    codec, make = CODEC, PaxosCore
    semantics, default_options, faults = Commands(), FAST, CALM

    def has_settled(self) -> bool:
        """Return whether the next view may be issued: all new members and a majority of the old ones have
        settled.
        """
        view = self.latest
        settled = [number for number in self.up() if self[number].settled >= view.epoch]
        entering = [number for number in view.nodes if number not in view.outgoing]
        old = sum(number in settled for number in view.outgoing)
        return all(number in settled for number in entering) and old * 2 > len(view.outgoing)

    def execute(
        self,
        number: int,
        key: bytes,
        payload: bytes,
        answer: Callable[[Outcome], None],
        deadline_ns: int = 150 * MS,
        **fields: Any,
    ) -> None:
        asked: dict[str, Any] = {"writes": True, "level": "linearizable", **fields}
        self.submit(number, KeyOperation(key=key, payload=payload, **asked), answer, deadline_ns)

    def ask(self, number: int, key: bytes, payload: bytes, **how: Any) -> Outcome:
        """Run one operation to completion and return its outcome."""
        return self.answered(lambda answer: self.execute(number, key, payload, answer, **how))
