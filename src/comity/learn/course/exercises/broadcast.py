"""Exercise 2: reliable causal broadcast (Birman, Schiper and Stephenson 1991)."""

from typing import Any

from comity.learn.course.network import DUPLICATES, LOSS, STOPS, Network
from comity.learn.course.run import RuleViolation, Task, show
from comity.learn.course.sandboxes import Reply
from comity.replica import SeededRng

TICKS = 10
"""With message loss, the rounds of ticks allowed at the end, plus one for each broadcast value."""


class Broadcast(Network):
    """Checks that every node outputs every value once, after its causal predecessors."""

    def start(self) -> None:
        self.causes: dict[str, set[str]] = {}
        """For each broadcast value, the values that its author had output before."""
        self.seen: list[set[str]] = [set() for _ in self.nodes]
        """The values that each node has output."""
        super().start()

    def request(self, node: int, rng: SeededRng, sign: str = "") -> None:
        if LOSS in self.enabled_faults and rng.chance(0.25):
            self.make_move("tick", node)
        else:
            self.make_move("broadcast", node, self.unique_value(rng))

    def broadcast(self, node: int, value: str) -> None:
        """Make a node broadcast a value, and check that it outputs the value itself at once."""
        self.causes[value] = set(self.seen[node])
        self.call(node, "broadcast", value)
        if value not in self.seen[node]:
            raise RuleViolation(
                "at once", f"node {node} does not output its own {value!r} during broadcast()"
            )

    def observe(self, node: int, reply: Reply) -> None:
        super().observe(node, reply)
        if any(sum(f'"{value}"' in message for value in self.causes) > 1 for _, message in reply.sent):
            raise RuleViolation("size", f"node {node} sends a message that contains more than one value")

    def output(self, node: int, value: Any) -> None:
        said = f"node {node} outputs {show(value)}"
        if not isinstance(value, str) or value not in self.causes:
            raise RuleViolation("integrity", f"{said}, which was never broadcast")
        if value in self.seen[node]:
            raise RuleViolation("integrity", f"{said} for the second time")
        if missing := self.causes[value] - self.seen[node]:
            raise RuleViolation(
                "causal order", f"{said} before {min(missing)!r}, which its author had output earlier"
            )
        self.seen[node].add(value)

    def run_fault_free_phase(self) -> None:
        super().run_fault_free_phase()
        for _ in range(TICKS + len(self.causes) if LOSS in self.enabled_faults else 0):
            if self._undelivered_values():
                self.tick_all()

    def _undelivered_values(self) -> list[tuple[int, str, int]]:
        """Return (a, value, b) for each value that the live node a has output and the live node b has not."""
        return [
            (a, value, b) for a in self.alive for b in self.alive for value in self.seen[a] - self.seen[b]
        ]

    def finish(self) -> None:
        if missing := self._undelivered_values():
            raise RuleViolation(
                "progress", "node {} has output {!r}, but node {} never outputs it".format(*min(missing))
            )


TASKS = (
    Task("order", Broadcast, 50, 4),
    Task("duplicates", Broadcast, 40, 3, (DUPLICATES,)),
    Task("loss", Broadcast, 30, 3, (DUPLICATES, LOSS)),
    Task("stops", Broadcast, 30, 4, (DUPLICATES, LOSS, STOPS)),
)
