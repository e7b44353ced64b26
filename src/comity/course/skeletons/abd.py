"""Sheet 5: a register without a leader. The exercise is docs/course/5-abd.md.

    comity grade abd

Nodes are numbered 0 to n - 1. All that leaves a node is JSON: a tuple comes back as a list.

    world.send(to, message)   to any node, this one included
    world.output(value)       what the judge looks at
"""

from typing import Any


class Node:
    """A replica, and the agent of one client, which asks one thing at a time."""

    def __init__(self, me: int, n: int, world: Any) -> None:
        self.me, self.n, self.world = me, n, world

    def write(self, value: str) -> None:
        """Begin a write. When it is done, output "ok", once."""
        raise NotImplementedError

    def read(self) -> None:
        """Begin a read. When it is done, output the value, once; None if nothing was written."""
        raise NotImplementedError

    def receive(self, sender: int, message: Any) -> None:
        """A message has arrived."""
        raise NotImplementedError
