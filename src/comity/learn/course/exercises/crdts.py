"""Sheet 3: what a replica reads is a function of the updates it has heard of (Burckhardt et al. 2014)."""

from __future__ import annotations

import json
from typing import Any

from comity.learn.course.gossip import Gossip
from comity.learn.course.run import Flaw, Task, same, show
from comity.replica import SeededRng


class Replicas(Gossip):
    """A replica is read after every step."""

    state_bytes = 4000

    def due(self, node: int) -> Any:
        """What the node must read."""
        raise NotImplementedError

    def heard(self, node: int, method: str) -> dict[int, Any]:
        """The calls of a method that a node has heard of, with their arguments."""
        return {each: self.events[each][1] for each in self.known[node] if self.events[each][0] == method}

    def judge(self, node: int, event: int, result: Any) -> None:
        if (size := len(json.dumps(result, separators=(",", ":")))) > self.state_bytes:
            raise Flaw("size", f"the state of node {node} is {size} bytes; the limit is {self.state_bytes}")
        value, due = self.call(node, "read", step=self.steps[-1]), self.due(node)
        if not same(sorted(value, key=str) if isinstance(value, list) else value, due):
            steps = [e + 1 for e in sorted(self.known[node]) if self.events[e][0] not in ("state", "merge")]
            why = f"the updates it has observed (steps {steps}) give {due}"
            raise Flaw("value", f"node {node} reads {show(value)}, but {why}")


class Counter(Replicas):
    """The sum."""

    entry, state_bytes, length = "Counter", 120, 80

    def update(self, dice: SeededRng) -> tuple[Any, ...]:
        return "add", dice.between(-99, 99)

    def due(self, node: int) -> Any:
        return sum(self.heard(node, "add").values())


class Register(Replicas):
    """The writes that no other has seen."""

    entry = "Register"

    def update(self, dice: SeededRng) -> tuple[Any, ...]:
        return "write", dice.pick(("red", "green", "blue", "black", "white"))

    def due(self, node: int) -> Any:
        writes = self.heard(node, "write")
        return sorted({writes[one] for one in writes if not any(one in self.past[each] for each in writes)})


class Set(Replicas):
    """The additions that no removal has seen."""

    entry = "Set"

    def update(self, dice: SeededRng) -> tuple[Any, ...]:
        return dice.pick(("add", "remove")), dice.pick(("milk", "tea"))

    def due(self, node: int) -> Any:
        gone = {(each, item) for one, item in self.heard(node, "remove").items() for each in self.past[one]}
        return sorted({item for _, item in self.heard(node, "add").items() - gone})


class SmallSet(Set):
    """The same, for so long that tombstones do not fit."""

    state_bytes, length = 300, 500


TASKS = (
    Task("counter", Counter, 6),
    Task("register", Register, 20),
    Task("set", Set, 45),
    Task("small-set", SmallSet, 2),
)
