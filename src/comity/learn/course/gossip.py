"""Objects whose state the adversary carries about, while it notes which events each has heard of."""

from __future__ import annotations

from typing import Any

from comity.learn.course.run import Run, Step, show
from comity.replica import SeededRng


class Gossip(Run):
    """An event is the place of its step. Parcels arrive in any order, never, or many times."""

    gives, takes = "state", "merge"
    length = 40

    def start(self) -> None:
        self.known: list[set[int]] = [set() for _ in self.nodes]
        self.past: dict[int, frozenset[int]] = {}
        """What happened before each event."""
        self.events: dict[int, tuple[str, Any]] = {}
        self.parcels: dict[int, tuple[Any, int]] = {}
        super().start()

    def update(self, dice: SeededRng) -> tuple[Any, ...]:
        """A method to call, and its arguments."""
        raise NotImplementedError

    def judge(self, node: int, event: int, result: Any) -> None:
        """Look at a node after an event."""
        raise NotImplementedError

    def attack(self, dice: SeededRng) -> None:
        for _ in range(self.length):
            node = dice.pick(self.nodes)
            if dice.chance(0.4):
                self.do("act", node, *self.update(dice))
            elif not self.parcels or dice.chance(0.4):
                self.do("give", node)
            else:
                self.do("take", node, dice.pick(list(self.parcels)[-dice.pick((1, 3, 99)) :]))

    def act(self, node: int, method: str, *arguments: Any, step: Step | None = None) -> Any:
        event = len(self.steps)
        self.past[event] = frozenset(self.known[node])
        self.events[event] = method, arguments[0] if arguments else None
        self.known[node].add(event)
        result = self.call(node, method, *arguments, step=step)
        self.judge(node, event, result)
        return result

    def give(self, node: int) -> None:
        self.parcels[self.number] = self.act(node, self.gives), len(self.steps) - 1

    def take(self, node: int, parcel: int) -> bool:
        if parcel not in self.parcels:
            return False
        value, event = self.parcels[parcel]
        self.known[node] |= {event, *self.past[event]}
        self.act(node, self.takes, value, step=Step(node, f"{self.takes}({show(value)})", "receive", [event]))
        return True
