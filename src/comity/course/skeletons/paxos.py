"""Sheet 7: Paxos. The exercise is docs/course/7-paxos.md.

    comity grade paxos

Nodes are numbered 0 to n - 1. All that leaves a node is JSON: a tuple comes back as a list.

    world.send(to, message)   to any node, this one included
    world.output(value)       what the judge looks at
    world.save(value)         replaces what is on the disk
    world.saved               what is on the disk; None at first
"""

from typing import Any


class Node:
    """Proposer, acceptor and learner. It outputs the value that was chosen."""

    def __init__(self, me: int, n: int, world: Any) -> None:
        self.me, self.n, self.world = me, n, world

    def propose(self, value: str) -> None:
        """Give up any earlier attempt, and begin one with a higher ballot."""
        raise NotImplementedError

    def receive(self, sender: int, message: Any) -> None:
        """A message has arrived."""
        raise NotImplementedError
