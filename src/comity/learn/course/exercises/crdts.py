"""Exercise 3: CRDTs, whose value is a function of the updates that a replica has seen (Burckhardt et al.
2014).
"""

import json
from typing import Any

from comity.learn.course.gossip import Gossip
from comity.learn.course.run import RuleViolation, Task, same_json, show
from comity.replica import SeededRng


class Replicas(Gossip):
    """A run that reads a replica after every step and compares the value with the specification."""

    state_bytes = 4000
    """The size limit of a replica's state as JSON."""

    def expected_value(self, node: int) -> Any:
        """Return the value that a correct replica on this node must return from `read`."""
        raise NotImplementedError

    def observed_updates(self, node: int, method: str) -> dict[int, Any]:
        """Return the argument of each call of `method` that the node has seen, by event index."""
        return {
            each: self.events[each][1] for each in self.seen_events[node] if self.events[each][0] == method
        }

    def check_event(self, node: int, event: int, result: Any) -> None:
        if (size := len(json.dumps(result, separators=(",", ":")))) > self.state_bytes:
            raise RuleViolation(
                "size", f"the state of node {node} is {size} bytes; the limit is {self.state_bytes}"
            )
        value, due = self.call(node, "read", step=self.steps[-1]), self.expected_value(node)
        if not same_json(sorted(value, key=str) if isinstance(value, list) else value, due):
            steps = [
                e + 1 for e in sorted(self.seen_events[node]) if self.events[e][0] not in ("state", "merge")
            ]
            why = f"the updates it has observed (steps {steps}) give {due}"
            raise RuleViolation("value", f"node {node} reads {show(value)}, but {why}")


class Counter(Replicas):
    """Checks a counter, whose value is the sum of all observed updates."""

    solution_class_name, state_bytes, move_count = "Counter", 120, 80

    def random_update(self, rng: SeededRng) -> tuple[Any, ...]:
        return "add", rng.between(-99, 99)

    def expected_value(self, node: int) -> Any:
        return sum(self.observed_updates(node, "add").values())


class Register(Replicas):
    """Checks a multi-value register, whose value is the writes that no other observed write has
    superseded.
    """

    solution_class_name = "Register"

    def random_update(self, rng: SeededRng) -> tuple[Any, ...]:
        return "write", rng.pick(("red", "green", "blue", "black", "white"))

    def expected_value(self, node: int) -> Any:
        writes = self.observed_updates(node, "write")
        return sorted({writes[one] for one in writes if not any(one in self.past[each] for each in writes)})


class Set(Replicas):
    """Checks an observed-remove set, which contains the additions that no observed removal has seen."""

    solution_class_name = "Set"

    def random_update(self, rng: SeededRng) -> tuple[Any, ...]:
        return rng.pick(("add", "remove")), rng.pick(("milk", "tea"))

    def expected_value(self, node: int) -> Any:
        gone = {
            (each, item)
            for one, item in self.observed_updates(node, "remove").items()
            for each in self.past[one]
        }
        return sorted({item for _, item in self.observed_updates(node, "add").items() - gone})


class SmallSet(Set):
    """Checks an observed-remove set with a long run and a state size limit that leaves no room for
    tombstones.
    """

    state_bytes, move_count = 300, 500


TASKS = (
    Task("counter", Counter, 6),
    Task("register", Register, 20),
    Task("set", Set, 45),
    Task("small-set", SmallSet, 2),
)
