"""Exercise 7: single-decree Paxos (Lamport 2001)."""

from typing import Any

from comity.learn.course.network import DUPLICATES, LOSS, RESTARTS, STOPS, Network
from comity.learn.course.run import RuleViolation, Task, show
from comity.replica import SeededRng


class Consensus(Network):
    """Checks consensus. Any node may propose at any time. At the end, one node proposes alone and must
    decide.
    """

    scripted_schedules = (
        "a! ab a a b! bc b bc b a! ac* a! ac*",  # promises report two different values
        "a! ac a b! ab b bc b a>c c! ac* c! ac*",  # an acceptor misses a prepare, then gets an old accept
        "a! ab c! bc c bc c a! a! a a b>a ab*",  # a promise for an earlier ballot
        "c! ac c c a! abc a>a b>a a>a a>b c>a b>a a>a b! bc*",  # a promise after the value was picked
        "c! ac c c a! abc a>a b>a ab a c>a a>a a>c c! ac*",  # the same, after it was chosen
        "a! ab a a c! bc c c b# a>b b>a a>a c>b b>c c>c",  # a restart after a promise
        "a! ab a ab a b# c! bc* c! bc*",  # after accepting
        "a! bc a bc a a# a! b>>a c>>a abc*",  # after proposing
        "a! ab* c! cd*",  # two disjoint halves
        "a! aab* c! ccd*",  # one response counted twice
    )

    def start(self) -> None:
        self.proposed: list[str] = []
        self.decided: dict[int, tuple[str, int]] = {}
        """Each node's first output, and the number of its step."""
        super().start()

    def request(self, node: int, rng: SeededRng, sign: str = "") -> None:
        self.make_move("propose", node, self.unique_value(rng))

    def propose(self, node: int, value: str) -> None:
        self.proposed.append(value)
        self.call(node, "propose", value)

    def output(self, node: int, value: Any) -> None:
        said = f"node {node} outputs {show(value)}"
        if value not in self.proposed:
            raise RuleViolation("validity", f"{said}, which was never proposed")
        for other, (earlier, step) in self.decided.items():
            if earlier != value:
                self.mark_conflicting_output(other, earlier)
                raise RuleViolation(
                    "agreement", f"{said}, but node {other} has output {earlier!r} in step {step}"
                )
        self.decided.setdefault(node, (value, len(self.steps)))

    def run_fault_free_phase(self) -> None:
        super().run_fault_free_phase()
        self.final_proposer = min(self.alive, key=self.decided.__contains__)
        for _ in range(len(self.proposed) + 3):
            if self.final_proposer not in self.decided:
                self.make_move("propose", self.final_proposer, "last")
                self.drain()

    def finish(self) -> None:
        if self.final_proposer not in self.decided:
            why = "although it is the only proposer, retries repeatedly, and a majority is up"
            raise RuleViolation("progress", f"node {self.final_proposer} never decides, {why}")


TASKS = (
    Task("rivals", Consensus, 200, 3, (LOSS, STOPS)),
    Task("duplicates", Consensus, 40, 4, (LOSS, STOPS, DUPLICATES)),
    Task("restarts", Consensus, 100, 3, (LOSS, STOPS, DUPLICATES, RESTARTS)),
)
