"""Exercise 5: a linearizable register on majority quorums (Attiya, Bar-Noy and Dolev 1995)."""

from typing import Any

from comity.checkers import Event, EventType, History, Limits, Status, check_history
from comity.learn.course.network import DUPLICATES, STOPS, Network
from comity.learn.course.run import RuleViolation, Task, show
from comity.replica import SeededRng

WRITERS = "writers"
"""The task option that lets every node write, and not only node 0."""


class Register(Network):
    """Checks the linearizability of a register. Each node has one client, with one operation at a time."""

    episodes = 12
    scripted_schedules = (
        "a! ab a a b? ab* c? bc*",  # a reader sees half a write
        "a! ab a b b? bc* c? ac*",
        "a! a b? ab* c? bc*",
        "a! ab a a c! bc* a>a a>b b>a a? ab* c? ac* b? bc* a? ac*",  # two writers find the same tag
        "a! ab* a! ab* c! bc* b? ab*",  # a writer has missed some writes
        "c? abc bc* a! ab* c? c c a>c ac*",  # a response to an earlier request
        "a! ab* c? cd*",  # two disjoint halves
        "a! abc* d? ddd*",  # one response counted three times
        "a! aab* c? ccd*",
    )

    def start(self) -> None:
        self.pending_operations: dict[int, tuple[Event, int]] = {}
        """Each busy node's operation: its invocation, and the number of the step that began it."""
        self.events: list[Event] = []
        super().start()

    def request(self, node: int, rng: SeededRng, sign: str = "") -> None:
        if node in self.pending_operations:
            for name in rng.shuffled([name for name in self.in_flight if node in name[1:3]][-4:]):
                self.make_move("deliver", name)
        elif (WRITERS in self.enabled_faults or node == 0) and (sign or rng.pick(("!", "?"))) == "!":
            self.make_move("ask", node, "write", self.unique_value(rng))
        else:
            self.make_move("ask", node, "read")

    def ask(self, node: int, method: str, *value: str) -> bool:
        """Start a read or write on a node. Return False if the node already has an operation in progress."""
        if node in self.pending_operations:
            return False
        self.events.append(Event(node, EventType.INVOKE, method, None, value[0] if value else None))
        self.pending_operations[node] = self.events[-1], len(self.steps) + 1
        self.call(node, method, *value)
        return True

    def output(self, node: int, value: Any) -> None:
        if node not in self.pending_operations:
            raise RuleViolation(
                "one answer", f"node {node} outputs {show(value)} with no operation in progress"
            )
        asked, step = self.pending_operations.pop(node)
        if asked.f == "write":
            self.events.append(Event(node, EventType.OK, "write", None, asked.value))
            return
        if value is not None and not (isinstance(value, str) and value):
            raise RuleViolation(
                "linearizability", f"node {node} reads {show(value)}, which was never written"
            )
        if not self._may_read(node, value):
            values = dict.fromkeys([None, *(event.value for event in self.events)])
            right = " or ".join(repr(each) for each in values if self._may_read(node, each))
            why = f"the earlier results allow only {right}"
            raise RuleViolation(
                "linearizability", f"the read started in step {step} returns {show(value)}, but {why}"
            )
        self.events.append(Event(node, EventType.OK, "read", None, value))

    def _may_read(self, node: int, value: str | None) -> bool:
        """Return True if the history stays linearizable when the node's pending read returns `value`."""
        history = History.of([*self.events, Event(node, EventType.OK, "read", None, value)])
        return check_history(history, "register", Limits(time_ns=None)).status is Status.VALID

    def run_fault_free_phase(self) -> None:
        super().run_fault_free_phase()
        for node in self.alive[:2]:
            self.make_move("ask", node, "read")
            self.drain()

    def finish(self) -> None:
        for node, (asked, step) in self.pending_operations.items():
            if node in self.alive:
                raise RuleViolation(
                    "progress", f"the {asked.f} in step {step} never completes, although a majority is up"
                )


TASKS = (
    Task("one-writer", Register, 120, 3, (STOPS,)),
    Task("many-writers", Register, 120, 3, (WRITERS, STOPS)),
    Task("duplicates", Register, 50, 4, (WRITERS, STOPS, DUPLICATES)),
)
