"""Made-up replies that keep a script's loop going, so that one run shows many of the keys that it lacks."""

STAND_INS_PER_REAL_REPLY = 8
"""Ends a loop that continues as long as its keys exist, and bounds what is fetched in vain."""


class StandIns:
    """Answers a command on a key that has not been fetched as a similar command was answered. A null would
    often end the script with an error. The run is discarded in either case.
    """

    def __init__(self) -> None:
        self._replies: dict[tuple[bytes, ...], bytes] = {}
        self._allowance = self._replaced = 0

    def record(self, args: list[bytes], reply: bytes) -> None:
        """Remember a reply about fetched keys."""
        if not self._replaced:
            self._allowance += STAND_INS_PER_REAL_REPLY
        self._replies.update(dict.fromkeys(_shapes(args), reply))

    def replace(self, args: list[bytes], reply: bytes) -> bytes:
        """Return a stand-in for the reply about a missing key, or that reply if there is none."""
        self._replaced += 1
        similar = (self._replies[shape] for shape in _shapes(args) if shape in self._replies)
        return next(similar, reply) if self._replaced <= self._allowance else reply


def _shapes(args: list[bytes]) -> list[tuple[bytes, ...]]:
    """Return what similar commands have in common, the closest likeness first."""
    name, family, field = args[0], args[1].translate(None, b"0123456789abcdef"), b"".join(args[2:3])[:64]
    return [(name, family, field), (name, field), (name,)]
