"""One run of a task. The adversary acts by moves, which are recorded and can be played again with gaps."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from comity.learn.course.sandboxes import Reply, Sandboxes
from comity.replica import SeededRng

LIMITS = "limits"
"""The rule whose breach is not shrunk: each attempt would cost as much again."""
STEPS = 5000


class Flaw(Exception):
    """The solution has broken a rule of its sheet."""

    def __init__(self, rule: str, why: str) -> None:
        self.rule, self.why = rule, printable(why)


def printable(words: str) -> str:
    """A solution's words, which so can neither steer a terminal nor begin a line of the report."""
    return "".join(letter if letter.isprintable() else " " for letter in words[:600]).strip()


def show(*values: Any) -> str:
    """Values as in Python, cut short."""
    words = ", ".join(map(repr, values))
    return words if len(words) <= 160 else words[:160] + "..."


def same(one: Any, other: Any) -> bool:
    """Equality by which True is not 1."""
    return json.dumps(one) == json.dumps(other)


class Task(NamedTuple):
    """A part of a sheet, worth one point."""

    name: str
    kind: type[Run]
    runs: int
    nodes: int = 3
    hazards: tuple[str, ...] = ()
    """What the adversary may do, in words that `kind` knows."""


class Move(NamedTuple):
    """A call of the run's method `kind`, which does nothing where earlier moves that it needs are missing."""

    number: int
    kind: str
    arguments: tuple[Any, ...]


@dataclass
class Step:
    """A line of the story."""

    node: int | None
    words: str
    kind: str = "call"
    """call, receive, fault, or end: of something that lasted since its cause."""
    causes: list[int] = field(default_factory=list)
    """Earlier steps, from 0."""
    effects: list[str] = field(default_factory=list)
    guilty: bool = False
    """Whether its output breaks a rule, alone or with another."""


class Run:
    """The adversary and the judge of a run: `start`, `attack`, `calm`, `finish`. Each may raise `Flaw`."""

    entry = "Node"
    """The class of the solution that is a node; none where the solution is functions."""
    lane = "node"
    networked = False

    def __init__(self, task: Task, seats: Sandboxes) -> None:
        self.hazards, self.nodes, self.seats = task.hazards, tuple(range(task.nodes)), seats
        self.moves: list[Move] = []
        self.steps: list[Step] = []
        self.saved = dict.fromkeys(self.nodes, "null")
        self.number = 0
        """Of the move that is being made."""

    def start(self) -> None:
        """Make the nodes."""
        for node in self.nodes if self.entry else (0,):
            self.boot(node)

    def attack(self, dice: SeededRng) -> None:
        """Make moves, by `do`."""
        raise NotImplementedError

    def calm(self) -> None:
        """Make the fair moves after which progress is due."""

    def finish(self) -> None:
        """Judge what must hold in the end."""

    def observe(self, node: int, reply: Reply) -> None:
        """Take what a node did in the last step."""

    def do(self, kind: str, *arguments: Any) -> None:
        """Make a new move."""
        self.play(Move(self.number + 1, kind, arguments))

    def play(self, move: Move) -> None:
        """Make a move; one that returns False was impossible, and is forgotten."""
        self.number = move.number
        self.moves.append(move)
        if getattr(self, move.kind)(*move.arguments) is False:
            self.moves.pop()

    def boot(self, node: int, *more: Any, step: Step | None = None) -> None:
        """Make a node. That is a step of the story where one is given, or where it does something."""
        given, life = (node, len(self.nodes), *more), f"{node} {self.number}"
        told = step or Step(node, "starts")
        self.call(node, "__init__", self.entry, given, self.networked, self.saved[node], life, step=told)
        if not step and not told.effects:
            self.steps.pop()

    def call(self, node: int, method: str, *arguments: Any, step: Step | None = None) -> Any:
        """What a method of a node returns. step: a new one, or the last one again."""
        step = step or Step(node, f"{method}({show(*arguments)})")
        if not self.steps or step is not self.steps[-1]:
            self.steps.append(step)
        if len(self.steps) > STEPS:
            raise Flaw(LIMITS, f"after {STEPS:,} steps the nodes are still sending messages")
        reply = self.seats.call(node, method, arguments)
        if reply.printed:
            step.effects.append(f"prints {printable(reply.printed)}")
        who = f"{method} of node {node}" if self.entry else "the solution"
        if reply.fatal:
            raise Flaw(LIMITS, f"{who} {reply.fatal}")
        if reply.error:
            raise Flaw("error", f"{'loading the file' if reply.loading else who} raises {reply.error}")
        if reply.result is not None:
            step.effects.append(f"{method} returns {show(reply.result)}")
        self.observe(node, reply)
        return reply.result
