"""Exercise 6: two-phase commit with cooperative termination (Bernstein, Hadzilacos and Goodman 1987, 7.4)."""

from typing import Any

from comity.learn.course.network import DUPLICATES, LOSS, RESTARTS, STOPS, Network
from comity.learn.course.run import RuleViolation, Task, show
from comity.replica import SeededRng

TICKS = 5
"""With message loss, the rounds of ticks within which the nodes must decide at the end."""


class Commit(Network):
    """Checks atomic commit. Node 0 is the coordinator, and the other nodes vote."""

    episodes = 12

    def start(self) -> None:
        self.votes: dict[int, bool] = {}
        self.decided: dict[int, str] = {}
        self.abort_allowed = False
        """Whether any node has voted no, timed out or restarted."""
        super().start()

    def nodes_to_crash(self, rng: SeededRng) -> list[int]:
        return [0]

    def request(self, node: int, rng: SeededRng, sign: str = "") -> None:
        if (silent := [each for each in self.nodes[1:] if each not in self.votes]) and rng.chance(0.7):
            self.make_move("vote", rng.pick(silent), rng.chance(0.9))
        elif LOSS in self.enabled_faults:
            self.make_move("timeout" if rng.chance(0.25) else "tick", node)

    def vote(self, node: int, yes: bool) -> None:
        self.votes[node] = yes
        self.abort_allowed |= not yes
        self.call(node, "vote", yes)

    def timeout(self, node: int) -> None:
        """Make a node time out, and check that it decides at once unless it has voted yes."""
        self.abort_allowed = True
        self.call(node, "timeout")
        if not self.votes.get(node) and node not in self.decided:
            raise RuleViolation(
                "no needless wait", f"node {node} has not voted yes, but is still undecided after timeout()"
            )

    def restart(self, node: int) -> None:
        self.abort_allowed = True
        super().restart(node)

    def output(self, node: int, value: Any) -> None:
        said = f"node {node} outputs {show(value)}"
        if value not in ("commit", "abort"):
            raise RuleViolation("validity", f"{said} instead of 'commit' or 'abort'")
        for other, earlier in self.decided.items():
            if earlier != value:
                self.mark_conflicting_output(other, earlier)
                raise RuleViolation("agreement", f"{said}, but node {other} has output {earlier!r}")
        if value == "commit" and (against := [each for each in self.nodes[1:] if not self.votes.get(each)]):
            raise RuleViolation("validity", f"{said}, but node {against[0]} has not voted yes")
        if value == "abort" and not self.abort_allowed:
            raise RuleViolation("validity", f"{said}, but no node voted no, timed out or restarted")
        self.decided[node] = value

    def run_fault_free_phase(self) -> None:
        super().run_fault_free_phase()
        for node in self.nodes[1:]:
            if node not in self.votes:
                self.make_move("vote", node, True)
        self.drain()
        for _ in range(TICKS if LOSS in self.enabled_faults else 0):
            self.tick_all()
            if self.decided.keys() >= set(self.alive):
                break

    def finish(self) -> None:
        knowing = [node for node in self.alive if node in self.decided or self.votes.get(node) is False]
        for node in self.alive:
            if node not in self.decided and (knowing or 0 in self.alive):
                why = f"node {knowing[0]} knows the outcome" if knowing else "all nodes are up and voted"
                raise RuleViolation("progress", f"node {node} never decides, although {why}")


TASKS = (
    Task("votes", Commit, 50, 4, (DUPLICATES,)),
    Task("timeouts", Commit, 80, 3, (DUPLICATES, LOSS)),
    Task("restarts", Commit, 100, 3, (DUPLICATES, LOSS, RESTARTS)),
    Task("no-coordinator", Commit, 70, 4, (DUPLICATES, LOSS, RESTARTS, STOPS)),
)
