"""A randomized session workload for CASPaxos."""

from typing import Any

from tests.unit.protocols.paxos.fault_run import LIMITS, FaultRun
from tests.unit.protocols.paxos.semantics import command, result

from comity.checkers import HistoryBuilder, Status, analyse
from comity.checkers.history import Event, EventType
from comity.replica import Answered, Outcome, Refused

GUARANTEES = ("read-your-writes", "monotonic-reads", "monotonic-writes", "writes-follow-reads")


class Sessions(FaultRun):
    """A fault run whose clients read at session level and carry their tokens from node to node."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.tokens: dict[int, bytes] = {}
        self.operations: dict[int, int] = {}

    def draw(self) -> tuple[str, list[Any]]:
        self.values += 1
        return ("write", [str(self.values)]) if self.stream.chance(0.3) else ("read", [])

    def operate(self, process: int, number: int, key: str, drawn: tuple[str, list[Any]]) -> None:
        name, arguments = drawn
        value = arguments[0] if arguments else None
        self.events.append(Event(process, EventType.INVOKE, name, key, value))
        writes = name == "write"
        token = self.tokens.get(process, b"")

        def end(outcome: Outcome) -> None:
            following = process
            if isinstance(outcome, Answered):
                got = value if writes else result(outcome.reply)
                self.record(process, EventType.OK, name, key, got)
                self.tokens[process] = outcome.token
            elif isinstance(outcome, Refused):
                self.record(process, EventType.FAIL, name, key, value)
            else:
                self.record(process, EventType.INFO, name, key, value)
                following = self.new_process()
            count = self.operations[process] = self.operations.get(process, 0) + 1
            # Keep sessions short, so that many reads happen before a session has seen several keys.
            if count == 6:
                following = self.new_process()
            self.cluster.after(self.stream.below(self.pace_ns), lambda: self.client(following))

        payload = command("SET", value) if writes else command("GET")
        self.cluster.execute(number, key.encode(), payload, end, writes=writes, level="session", token=token)

    def verify(self) -> None:
        builder = HistoryBuilder()
        for event in self.events:
            builder.add(event)
        analysis = analyse(builder.build(), "register", models=GUARANTEES, limits=LIMITS)
        broken = [name for name in GUARANTEES if analysis.models[name] is Status.VIOLATION]
        assert not broken, analysis.explanation

    def local_reads(self) -> int:
        return sum(self.cluster[number].report.counts.get("local_reads", 0) for number in self.cluster.up())


def run_sessions(seed: int) -> int:
    """Run and verify a session workload; return the number of reads served locally."""
    fault_run = Sessions(seed)
    fault_run.run_workload()
    fault_run.verify()
    return fault_run.local_reads()
