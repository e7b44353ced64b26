"""Exercise 6: atomic commit. Instructions: `comity manual course/6-commit`.

Run `comity grade commit` to test your solution.

Nodes are numbered 0 to n - 1. Values are serialized as JSON, so a tuple arrives as a list.

    world.send(to, message)   send a message to any node, including this one
    world.output(value)       report a result to the grader
    world.save(value)         replace this node's durable state
    world.saved               the durable state, initially None
"""

from typing import Any


class Node:
    """The coordinator (node 0) or a participant. Every node outputs "commit" or "abort"."""

    def __init__(self, me: int, n: int, world: Any) -> None:
        self.me, self.n, self.world = me, n, world

    def vote(self, yes: bool) -> None:
        """Cast this participant's vote. The grader calls this once, and not again after a restart."""
        raise NotImplementedError

    def timeout(self) -> None:
        """Handle a timeout. Abort now if it is still safe for this node to do so."""
        raise NotImplementedError

    def tick(self) -> None:
        """Handle a timer tick. Resend messages that may have been lost."""

    def receive(self, sender: int, message: Any) -> None:
        """Handle a message from node `sender`."""
        raise NotImplementedError
