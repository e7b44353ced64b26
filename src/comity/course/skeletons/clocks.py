"""Sheet 1: logical clocks. The exercise is docs/course/1-clocks.md.

comity grade clocks
"""


class Lamport:
    """One number at each node."""

    def __init__(self, me: int, n: int) -> None:
        self.me, self.n = me, n

    def local(self) -> int:
        """Something happens at this node. Return its stamp."""
        raise NotImplementedError

    def send(self) -> int:
        """A message leaves. Return the stamp of that, which travels with it."""
        raise NotImplementedError

    def receive(self, stamp: int) -> int:
        """A message with this stamp arrives. Return the stamp of the arrival."""
        raise NotImplementedError


class Vector:
    """A list of n numbers at each node."""

    def __init__(self, me: int, n: int) -> None:
        self.me, self.n = me, n

    def local(self) -> list[int]:
        """Something happens at this node. Return its stamp."""
        raise NotImplementedError

    def send(self) -> list[int]:
        """A message leaves. Return the stamp of that, which travels with it."""
        raise NotImplementedError

    def receive(self, stamp: list[int]) -> list[int]:
        """A message with this stamp arrives. Return the stamp of the arrival."""
        raise NotImplementedError

    @staticmethod
    def compare(a: list[int], b: list[int]) -> str:
        """Whether a is "before", "after", the "same" as, or "concurrent" with b."""
        raise NotImplementedError

    @staticmethod
    def consistent(cut: list[list[int]]) -> bool:
        """Whether a cut lacks no cause. cut[j] is the stamp of its last event at node j."""
        raise NotImplementedError
