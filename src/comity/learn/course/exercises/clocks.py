"""Exercise 1: logical clocks, checked against the happened-before relation (Lamport 1978, Mattern 1989)."""

from typing import Any

from comity.learn.course.gossip import Gossip
from comity.learn.course.run import RuleViolation, Step, Task, same_json, show
from comity.replica import SeededRng


class Clock(Gossip):
    """A run of a logical clock, in which every call of `local`, `send` or `receive` is an event and returns
    its timestamp.
    """

    send_method, receive_method = "send", "receive"
    move_count = 24

    def start(self) -> None:
        self.stamps: dict[int, Any] = {}
        super().start()

    def random_update(self, rng: SeededRng) -> tuple[Any, ...]:
        return ("local",)


class Lamport(Clock):
    """Checks that each timestamp is the length of the longest causal chain that ends in its event."""

    solution_class_name = "Lamport"

    def check_event(self, node: int, event: int, result: Any) -> None:
        due = self.stamps[event] = 1 + max((self.stamps[each] for each in self.past[event]), default=0)
        if not same_json(result, due):
            why = f"the longest causal chain ending at this event has length {due}"
            raise RuleViolation("stamp", f"step {event + 1} has timestamp {show(result)}, but {why}")


class Vector(Clock):
    """Checks that each timestamp counts, per node, the event and its causal predecessors."""

    solution_class_name = "Vector"

    def check_event(self, node: int, event: int, result: Any) -> None:
        places = [self.steps[each].node for each in self.seen_events[node]]
        due = self.stamps[event] = [places.count(each) for each in self.nodes]
        if not same_json(result, due):
            why = f"the per-node counts of this event and its causal past are {due}"
            raise RuleViolation("stamp", f"step {event + 1} has timestamp {show(result)}, but {why}")

    def ask(self, method: str, arguments: list[Any], due: object, why: str) -> None:
        """Call a method of the solution, and fail the run unless it returns `due`, the expected value. The
        report shows the call only if it fails.
        """
        answer = self.call(0, method, *arguments, step=Step(None, f"{method}({show(*arguments)})"))
        if not same_json(answer, due):
            raise RuleViolation(method, f"{method} returns {show(answer)} instead of {due!r}: {why}")
        self.steps.pop()


class Order(Vector):
    """Checks that the solution derives the happened-before relation from timestamps alone."""

    move_count = 12

    def finish(self) -> None:
        for a, b in ((a, b) for a in self.stamps for b in self.stamps):
            ways = {"same": a == b, "before": a in self.past[b], "after": b in self.past[a]}
            due = next((way for way in ways if ways[way]), "concurrent")
            why = f"the arguments are the timestamps of steps {a + 1} and {b + 1}"
            self.ask("compare", [self.stamps[a], self.stamps[b]], due, why)


class Cuts(Vector):
    """Checks that the solution recognizes consistent cuts from timestamps alone."""

    def finish(self) -> None:
        lanes = [[each for each in self.stamps if self.steps[each].node == node] for node in self.nodes]
        rng = SeededRng(0, "cuts")
        for _ in range(20 if all(lanes) else 0):
            cut = [rng.pick(lane) for lane in lanes]
            inside = {each for lane, last in zip(lanes, cut, strict=True) for each in lane if each <= last}
            missing = [(cause, last) for last in cut for cause in sorted(self.past[last] - inside)]
            why = "is consistent"
            if missing:
                why = f"omits step {missing[0][0] + 1}, which happened before step {missing[0][1] + 1}"
            why = f"the cut after steps {show(*(each + 1 for each in cut))} {why}"
            self.ask("consistent", [[self.stamps[each] for each in cut]], not missing, why)


TASKS = (
    Task("lamport", Lamport, 15),
    Task("vector", Vector, 15, 4),
    Task("compare", Order, 6),
    Task("cuts", Cuts, 20),
)
