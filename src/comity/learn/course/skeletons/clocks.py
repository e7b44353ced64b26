"""Exercise 1: logical clocks. Instructions: `comity manual course/1-clocks`.

Run `comity grade clocks` to test your solution.
"""


class Lamport:
    """A Lamport clock. A timestamp is one integer."""

    def __init__(self, me: int, n: int) -> None:
        self.me, self.n = me, n

    def local(self) -> int:
        """Record a local event and return its timestamp."""
        raise NotImplementedError

    def send(self) -> int:
        """Record a send event and return its timestamp, which the message carries."""
        raise NotImplementedError

    def receive(self, stamp: int) -> int:
        """Record the receipt of a message that carries `stamp`. Return the new event's timestamp."""
        raise NotImplementedError


class Vector:
    """A vector clock. A timestamp is a list of n integers."""

    def __init__(self, me: int, n: int) -> None:
        self.me, self.n = me, n

    def local(self) -> list[int]:
        """Record a local event and return its timestamp."""
        raise NotImplementedError

    def send(self) -> list[int]:
        """Record a send event and return its timestamp, which the message carries."""
        raise NotImplementedError

    def receive(self, stamp: list[int]) -> list[int]:
        """Record the receipt of a message that carries `stamp`. Return the new event's timestamp."""
        raise NotImplementedError

    @staticmethod
    def compare(a: list[int], b: list[int]) -> str:
        """Return how a relates to b: "before", "after", "same" or "concurrent"."""
        raise NotImplementedError

    @staticmethod
    def consistent(cut: list[list[int]]) -> bool:
        """Return whether the cut is consistent. cut[j] is the timestamp of its last event at node j."""
        raise NotImplementedError
