"""Exercise 8: Byzantine agreement. Instructions: `comity manual course/8-byzantine`.

Run `comity grade byzantine` to test your solution.
"""


class Queen:
    """The phase queen algorithm. It requires n > 4f and takes 2(f + 1) rounds."""

    def __init__(self, me: int, n: int, f: int, bit: int) -> None:
        self.me, self.n, self.f, self.bit = me, n, f, bit

    def speak(self, number: int) -> int | None:
        """Return the bit to broadcast in round `number` (counted from 0), or None to send nothing."""
        raise NotImplementedError

    def hear(self, number: int, heard: list[int | None]) -> None:
        """Finish the round. heard[j] is the bit that node j sent to this node, or None."""
        raise NotImplementedError

    def decide(self) -> int:
        """Return the decision, 0 or 1. The grader calls this after the last round."""
        raise NotImplementedError


class King:
    """The phase king algorithm. It requires n > 3f and takes 3(f + 1) rounds."""

    def __init__(self, me: int, n: int, f: int, bit: int) -> None:
        self.me, self.n, self.f, self.bit = me, n, f, bit

    def speak(self, number: int) -> int | None:
        """Return the bit to broadcast in round `number` (counted from 0), or None to send nothing."""
        raise NotImplementedError

    def hear(self, number: int, heard: list[int | None]) -> None:
        """Finish the round. heard[j] is the bit that node j sent to this node, or None."""
        raise NotImplementedError

    def decide(self) -> int:
        """Return the decision, 0 or 1. The grader calls this after the last round."""
        raise NotImplementedError
