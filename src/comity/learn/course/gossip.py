"""Base class for exercises whose objects exchange state. It tracks which events each object has seen."""

from typing import Any

from comity.learn.course.run import Run, Step, show
from comity.replica import SeededRng


class Gossip(Run):
    """A run in which the adversary delivers state snapshots in any order, repeatedly or never.

    Each call to the solution that updates, sends or merges state is an event, identified by its index in
    `steps`.
    """

    send_method, receive_method = "state", "merge"
    """The names of the solution's methods that produce a state snapshot and that receive one."""
    move_count = 40

    def start(self) -> None:
        self.seen_events: list[set[int]] = [set() for _ in self.nodes]
        """The events that each node has executed or learned of."""
        self.past: dict[int, frozenset[int]] = {}
        """The causal predecessors of each event."""
        self.events: dict[int, tuple[str, Any]] = {}
        """The method name and first argument of each event."""
        self.sent_states: dict[int, tuple[Any, int]] = {}
        """Each snapshot and the event that took it, by move number."""
        super().start()

    def random_update(self, rng: SeededRng) -> tuple[Any, ...]:
        """Return a random update: the name of a solution method, followed by its arguments."""
        raise NotImplementedError

    def check_event(self, node: int, event: int, result: Any) -> None:
        """Check a node's state after an event."""
        raise NotImplementedError

    def attack(self, rng: SeededRng) -> None:
        for _ in range(self.move_count):
            node = rng.pick(self.nodes)
            if rng.chance(0.4):
                self.make_move("act", node, *self.random_update(rng))
            elif not self.sent_states or rng.chance(0.4):
                self.make_move("give", node)
            else:
                self.make_move("take", node, rng.pick(list(self.sent_states)[-rng.pick((1, 3, 99)) :]))

    def act(self, node: int, method: str, *arguments: Any, step: Step | None = None) -> Any:
        """Call a method of the solution as a new event on a node, check the outcome, and return the
        result.
        """
        event = len(self.steps)
        self.past[event] = frozenset(self.seen_events[node])
        self.events[event] = method, arguments[0] if arguments else None
        self.seen_events[node].add(event)
        result = self.call(node, method, *arguments, step=step)
        self.check_event(node, event, result)
        return result

    def give(self, node: int) -> None:
        """Take a snapshot of a node's state, which the adversary may deliver later."""
        self.sent_states[self.move_number] = self.act(node, self.send_method), len(self.steps) - 1

    def take(self, node: int, parcel: int) -> bool:
        """Deliver to a node the snapshot that move number `parcel` took. Return False if there is no such
        snapshot.
        """
        if parcel not in self.sent_states:
            return False
        value, event = self.sent_states[parcel]
        self.seen_events[node] |= {event, *self.past[event]}
        self.act(
            node,
            self.receive_method,
            value,
            step=Step(node, f"{self.receive_method}({show(value)})", "receive", [event]),
        )
        return True
