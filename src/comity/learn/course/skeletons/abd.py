"""Exercise 5: a leaderless register (ABD). Instructions: `comity manual course/5-abd`.

Run `comity grade abd` to test your solution.

Nodes are numbered 0 to n - 1. Values are serialized as JSON, so a tuple arrives as a list.

    world.send(to, message)   send a message to any node, including this one
    world.output(value)       report a result to the grader
"""

from typing import Any


class Node:
    """A replica that also runs one client's operations, one at a time."""

    def __init__(self, me: int, n: int, world: Any) -> None:
        self.me, self.n, self.world = me, n, world

    def write(self, value: str) -> None:
        """Start a write. Output "ok" exactly once, when it completes."""
        raise NotImplementedError

    def read(self) -> None:
        """Start a read. When it completes, output the value (initially None) exactly once."""
        raise NotImplementedError

    def receive(self, sender: int, message: Any) -> None:
        """Handle a message from node `sender`."""
        raise NotImplementedError
