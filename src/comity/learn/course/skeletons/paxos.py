"""Exercise 7: Paxos. Instructions: `comity manual course/7-paxos`.

Run `comity grade paxos` to test your solution.

Nodes are numbered 0 to n - 1. Values are serialized as JSON, so a tuple arrives as a list.

    world.send(to, message)   send a message to any node, including this one
    world.output(value)       report a result to the grader
    world.save(value)         replace this node's durable state
    world.saved               the durable state, initially None
"""

from typing import Any


class Node:
    """A proposer, acceptor and learner that outputs the chosen value."""

    def __init__(self, me: int, n: int, world: Any) -> None:
        self.me, self.n, self.world = me, n, world

    def propose(self, value: str) -> None:
        """Abandon any earlier attempt and start a new one with a higher ballot."""
        raise NotImplementedError

    def receive(self, sender: int, message: Any) -> None:
        """Handle a message from node `sender`."""
        raise NotImplementedError
