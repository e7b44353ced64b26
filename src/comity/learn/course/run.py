"""One run of a course task. The adversary's moves are recorded, so that a failing run can be shrunk by
replaying a subset of them.
"""

import json
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from comity.learn.course.sandboxes import Reply, Sandboxes
from comity.replica import SeededRng

RESOURCE_LIMIT_RULE = "limits"
"""The name of the rule that a solution violates by exceeding a resource limit. Such runs are not shrunk,
because each attempt would hit the limit again.
"""
MAX_STEPS = 5000
"""The limit on the steps of one run, and also on its messages."""


class RuleViolation(Exception):
    """The solution violated a rule of its exercise."""

    def __init__(self, rule: str, why: str) -> None:
        self.rule, self.why = rule, printable(why)


def printable(words: str) -> str:
    """Truncate a solution's text and replace control characters with spaces, so that it cannot forge lines of
    the report.
    """
    return "".join(letter if letter.isprintable() else " " for letter in words[:600]).strip()


def show(*values: Any) -> str:
    """Format values as Python literals, truncated to 160 characters."""
    words = ", ".join(map(repr, values))
    return words if len(words) <= 160 else words[:160] + "..."


def same_json(one: Any, other: Any) -> bool:
    """Compare two values as JSON, so that True differs from 1."""
    return json.dumps(one) == json.dumps(other)


class Task(NamedTuple):
    """One part of an exercise, worth one point."""

    name: str
    kind: type[Run]
    """The class that implements the task's adversary and checks."""
    runs: int
    """The number of random runs that the solution must pass."""
    nodes: int = 3
    hazards: tuple[str, ...] = ()
    """The faults and features that the adversary may use, such as message loss or several writers. The run
    class `kind` interprets their names.
    """


class Move(NamedTuple):
    """One action of the adversary: a recorded call of the `Run` method named `kind`. On replay, it has no
    effect if shrinking removed a move that it depends on.
    """

    number: int
    kind: str
    arguments: tuple[Any, ...]


@dataclass
class Step:
    """One line in the report of a run."""

    node: int | None
    words: str
    """The text of the line."""
    kind: str = "call"
    """One of `call`, `receive`, `fault` and `end`. An `end` step completes an operation that began at its
    cause.
    """
    causes: list[int] = field(default_factory=list)
    """The indexes of the earlier steps that caused this one."""
    effects: list[str] = field(default_factory=list)
    """Descriptions of what the node did in this step, such as the messages that it sent."""
    violates_rule: bool = False
    """Whether this step's output violates a rule, alone or together with another step's."""


class Run:
    """The adversary and checker of one run of a student's solution.

    A run has four phases: the nodes start, the adversary makes its moves, a fault-free phase follows, and the
    final conditions are checked. Each phase raises `RuleViolation` if the solution violates a rule.
    """

    solution_class_name = "Node"
    """The name of the solution's node class; empty if the solution consists of functions."""
    lane_label = "node"
    """The word that reports use for one participant, such as "node" or "client"."""
    networked = False
    """Whether the solution's node class takes an object for sending messages and saving state."""

    def __init__(self, task: Task, seats: Sandboxes) -> None:
        self.enabled_faults, self.nodes, self.sandboxes = task.hazards, tuple(range(task.nodes)), seats
        self.moves: list[Move] = []
        self.steps: list[Step] = []
        self.saved_states = dict.fromkeys(self.nodes, "null")
        """The state that each node last saved, as JSON text."""
        self.move_number = 0
        """The number of the current move."""

    def start(self) -> None:
        """Create the solution's nodes."""
        for node in self.nodes if self.solution_class_name else (0,):
            self.boot(node)

    def attack(self, rng: SeededRng) -> None:
        """Make the adversary's moves, recording each one so that it can be replayed."""
        raise NotImplementedError

    def run_fault_free_phase(self) -> None:
        """Run the fault-free phase, after which the solution must have made progress."""

    def finish(self) -> None:
        """Check the conditions that must hold at the end of the run."""

    def observe(self, node: int, reply: Reply) -> None:
        """Record and check the effects of a node's last step."""

    def make_move(self, kind: str, *arguments: Any) -> None:
        """Record and execute a new adversary move: a call of this run's method named `kind`."""
        self.play(Move(self.move_number + 1, kind, arguments))

    def play(self, move: Move) -> None:
        """Execute a move. A move whose method returns False was impossible, and is not recorded."""
        self.move_number = move.number
        self.moves.append(move)
        if getattr(self, move.kind)(*move.arguments) is False:
            self.moves.pop()

    def boot(self, node: int, *more: Any, step: Step | None = None) -> None:
        """Create a node. The report shows this only if `step` is given or the constructor has effects."""
        given, life = (node, len(self.nodes), *more), f"{node} {self.move_number}"
        boot_step = step or Step(node, "starts")
        self.call(
            node,
            "__init__",
            self.solution_class_name,
            given,
            self.networked,
            self.saved_states[node],
            life,
            step=boot_step,
        )
        if not step and not boot_step.effects:
            self.steps.pop()

    def call(self, node: int, method: str, *arguments: Any, step: Step | None = None) -> Any:
        """Call a method of a solution's node and return its result. Raise `RuleViolation` if the call fails.

        `step` is the call's line in the report. Pass the latest step to extend that line instead of adding
        one.
        """
        step = step or Step(node, f"{method}({show(*arguments)})")
        if not self.steps or step is not self.steps[-1]:
            self.steps.append(step)
        if len(self.steps) > MAX_STEPS:
            raise RuleViolation(
                RESOURCE_LIMIT_RULE, f"after {MAX_STEPS:,} steps the nodes are still sending messages"
            )
        reply = self.sandboxes.call(node, method, arguments)
        if reply.printed:
            step.effects.append(f"prints {printable(reply.printed)}")
        who = f"{method} of node {node}" if self.solution_class_name else "the solution"
        if reply.fatal:
            raise RuleViolation(RESOURCE_LIMIT_RULE, f"{who} {reply.fatal}")
        if reply.error:
            raise RuleViolation(
                "error", f"{'loading the file' if reply.loading else who} raises {reply.error}"
            )
        if reply.result is not None:
            step.effects.append(f"{method} returns {show(reply.result)}")
        self.observe(node, reply)
        return reply.result
