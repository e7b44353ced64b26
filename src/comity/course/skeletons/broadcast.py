"""Sheet 2: causal broadcast. The exercise is docs/course/2-broadcast.md.

    comity grade broadcast

Nodes are numbered 0 to n - 1. All that leaves a node is JSON: a tuple comes back as a list.

    world.send(to, message)   to any node, this one included
    world.output(value)       what the judge looks at
"""

from typing import Any


class Node:
    """Outputs every value once, after its causes."""

    def __init__(self, me: int, n: int, world: Any) -> None:
        self.me, self.n, self.world = me, n, world

    def broadcast(self, value: str) -> None:
        """Output the value here and now, and see to it that all others do."""
        raise NotImplementedError

    def tick(self) -> None:
        """Some time has passed. Only called in tasks in which messages are lost."""

    def receive(self, sender: int, message: Any) -> None:
        """A message has arrived."""
        raise NotImplementedError
