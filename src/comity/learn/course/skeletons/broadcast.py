"""Exercise 2: causal broadcast. Instructions: `comity manual course/2-broadcast`.

Run `comity grade broadcast` to test your solution.

Nodes are numbered 0 to n - 1. Values are serialized as JSON, so a tuple arrives as a list.

    world.send(to, message)   send a message to any node, including this one
    world.output(value)       report a result to the grader
"""

from typing import Any


class Node:
    """Delivers (outputs) every value exactly once, in causal order."""

    def __init__(self, me: int, n: int, world: Any) -> None:
        self.me, self.n, self.world = me, n, world

    def broadcast(self, value: str) -> None:
        """Output the value during this call, and send it to the other nodes."""
        raise NotImplementedError

    def tick(self) -> None:
        """Handle a timer tick. The grader calls this only in tasks with message loss."""

    def receive(self, sender: int, message: Any) -> None:
        """Handle a message from node `sender`."""
        raise NotImplementedError
