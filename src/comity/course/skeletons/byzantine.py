"""Sheet 8: Byzantine agreement. The exercise is docs/course/8-byzantine.md.

comity grade byzantine
"""


class Queen:
    """For n > 4f, in 2(f + 1) rounds."""

    def __init__(self, me: int, n: int, f: int, bit: int) -> None:
        self.me, self.n, self.f, self.bit = me, n, f, bit

    def speak(self, number: int) -> int | None:
        """What this node says to all in the round of this number, from 0: 0, 1 or None."""
        raise NotImplementedError

    def hear(self, number: int, heard: list[int | None]) -> None:
        """The round ends: heard[j] is what node j has said to this node."""
        raise NotImplementedError

    def decide(self) -> int:
        """After the last round: 0 or 1."""
        raise NotImplementedError


class King:
    """For n > 3f, in 3(f + 1) rounds."""

    def __init__(self, me: int, n: int, f: int, bit: int) -> None:
        self.me, self.n, self.f, self.bit = me, n, f, bit

    def speak(self, number: int) -> int | None:
        """What this node says to all in the round of this number, from 0: 0, 1 or None."""
        raise NotImplementedError

    def hear(self, number: int, heard: list[int | None]) -> None:
        """The round ends: heard[j] is what node j has said to this node."""
        raise NotImplementedError

    def decide(self) -> int:
        """After the last round: 0 or 1."""
        raise NotImplementedError
