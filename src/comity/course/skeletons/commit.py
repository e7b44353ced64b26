"""Sheet 6: atomic commit. The exercise is docs/course/6-commit.md.

    comity grade commit

Nodes are numbered 0 to n - 1. All that leaves a node is JSON: a tuple comes back as a list.

    world.send(to, message)   to any node, this one included
    world.output(value)       what the judge looks at
    world.save(value)         replaces what is on the disk
    world.saved               what is on the disk; None at first
"""

from typing import Any


class Node:
    """Node 0 coordinates, and the others vote. Each outputs "commit" or "abort"."""

    def __init__(self, me: int, n: int, world: Any) -> None:
        self.me, self.n, self.world = me, n, world

    def vote(self, yes: bool) -> None:
        """Whether this participant can commit. Called once, and not again after a restart."""
        raise NotImplementedError

    def timeout(self) -> None:
        """Patience is at its end: abort now, if this node still may."""
        raise NotImplementedError

    def tick(self) -> None:
        """Some time has passed: repeat what may have been lost."""

    def receive(self, sender: int, message: Any) -> None:
        """A message has arrived."""
        raise NotImplementedError
