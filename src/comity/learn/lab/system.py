"""A configuration in the sense of Fischer, Lynch and Paterson: all node states and pending events.

A step delivers one event to one node. Each node has its own clock, which only its own steps advance, so steps
of different nodes commute (their lemma 1), even in protocols with timeouts.
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from comity.learn.lab.cores import NODES, Message, Raft, Rounds
from comity.replica import NEVER, EntryKind, SeededRng
from comity.replica.logged import MILLISECOND_NS


class Refuted(Exception):
    """A protocol violated safety, or an experiment could not start or continue."""


class Event(NamedTuple):
    """A message in flight, or a timeout. Events sort by their due time."""

    due_ns: int
    sender: int
    number: int
    """The sender's sequence number for this event."""
    target: int
    message: Any
    """The message, or None for a timeout."""

    @property
    def words(self) -> str:
        """A short label for diagrams."""
        if isinstance(self.message, Message):
            return f"{self.message.kind} {'?' if self.message.value is None else self.message.value}"
        return "time-out" if self.message is None else type(self.message).__name__

    def __str__(self) -> str:
        if self.message is None:
            return f"node {self.target} times out"
        message = self.message
        when = f"round {message.round}" if isinstance(message, Message) else f"term {message.term}"
        return f"node {self.target} receives from node {self.sender}: {self.words} ({when})"


class System:
    """The state machines (`cores`) of three nodes, and their pending events. Messages are never lost,
    duplicated or altered.

    `inputs` are the nodes' initial values. With `even`, all links have the same delay.
    """

    def __init__(self, core: type[Rounds | Raft], inputs: Sequence[int], seed: int, even: bool) -> None:
        self.inputs = inputs
        self.cores = {node: core(node, value, seed) for node, value in zip(NODES, inputs, strict=True)}
        stream = SeededRng(seed, "links")
        self.links_ms = {(a, b): 1 if even else stream.between(1, 5) for a in NODES for b in NODES}
        """The minimum delay of each link, by (sender, target)."""
        self.pending: list[Event] = []
        self.decisions: dict[int, int] = {}
        """The value that each node has decided, for the nodes that have."""
        self.clocks_ns = dict.fromkeys(NODES, 0)
        self.made = dict.fromkeys(NODES, 0)
        """The number of events that each node has created, which gives the next one's sequence number."""
        self.timeouts = True
        """Whether nodes can still time out."""
        self.shared: set[int] = set()
        """The nodes whose state is shared with a fork of this system, and is copied before their
        next step.
        """
        for node in NODES:
            self.cores[node].start(0)
            self._carry_out(node)

    @property
    def decision(self) -> int | None:
        """The decided value, or None if no node has decided."""
        return next(iter(self.decisions.values()), None)

    def step(self, event: Event) -> list[Event]:
        """Deliver a pending event, and return the events that it causes."""
        self.pending.remove(event)
        node = event.target
        if node in self.shared:
            self.shared.remove(node)
            self.cores[node] = self.cores[node].copy()
        now_ns = self.clocks_ns[node] = max(self.clocks_ns[node], event.due_ns)
        if event.message is None:
            self.cores[node].wake(now_ns)
        else:
            self.cores[node].receive(now_ns, event.sender, event.message)
        return self._carry_out(node)

    def _carry_out(self, node: int) -> list[Event]:
        """Turn a node's messages and timer into pending events, and return those. Record its decision, and
        raise `Refuted` if that is unsafe.
        """
        core, now_ns, before = self.cores[node], self.clocks_ns[node], len(self.pending)
        effects = core.take(now_ns)
        for send in effects.send:
            self._add_event(
                now_ns + self.links_ms[node, send.peer] * MILLISECOND_NS, node, send.peer, send.message
            )
        if self.timeouts and (due_ns := core.deadline_ns) != NEVER:
            timers = (each for each in self.pending if each.message is None and each.target == node)
            if all(each.due_ns > due_ns for each in timers):
                self._add_event(due_ns, node, node, None)
        for entry in effects.apply:
            if entry.kind == EntryKind.COMMAND:
                value = self.decisions.setdefault(node, entry.payload[0])
                if value != self.decision or value not in self.inputs:
                    raise Refuted(f"the inputs are {self.inputs}, and the nodes decide {self.decisions}")
        return self.pending[before:]

    def _add_event(self, due_ns: int, sender: int, target: int, message: object) -> None:
        self.pending.append(Event(due_ns, sender, self.made[sender], target, message))
        self.made[sender] += 1

    def fork(self) -> System:
        """Return a copy-on-write copy, on which steps can be tried without affecting this system."""
        twin = object.__new__(System)
        twin.__dict__ = dict(self.__dict__)
        twin.cores, twin.pending, twin.decisions = dict(self.cores), list(self.pending), dict(self.decisions)
        twin.clocks_ns, twin.made = dict(self.clocks_ns), dict(self.made)
        self.shared, twin.shared = set(NODES), set(NODES)
        return twin

    def outcome(self, schedule: Iterable[Event]) -> int | None:
        """Return the value that a fork decides under `schedule`; None if it decides none or a step is
        impossible.
        """
        twin = self.fork()
        for event in schedule:
            if event not in twin.pending:
                return None
            twin.step(event)
        return twin.decision

    def with_coins(self, seed: int) -> System:
        """Return a fork with the same history whose future coin tosses use `seed`."""
        twin = self.fork()
        for node, core in self.cores.items():
            assert isinstance(core, Rounds)
            twin.cores[node] = other = core.copy()
            other.seed = seed
        return twin

    def end_timeouts(self) -> None:
        """Stop all timeouts. No node has crashed, so this makes the failure detector accurate."""
        self.timeouts = False
        self.pending = [each for each in self.pending if each.message is not None]
