"""The processor of a simulated node, where it has a speed: what is to be done there takes time.

Every turn costs a little, and every entry of a log that a replica applies, twice as much where it leads; of
registers every command that it is given. While the processor is busy no turn begins: a slow node is late.
"""

from __future__ import annotations

from comity.node.groups.router import KeyRouter

TURN_NS = 10_000
COMMAND_NS = 2_500_000
"""At speed 1. That is much: few commands keep a node busy, so that they can be simulated."""
MOST_COMMANDS = 20
"""That count in a turn: a replica that catches up is given many at once, which is cheaper."""


class Processor:
    """What one node has had to do. speed: 1 for a usual one, 0.5 for one that takes twice as long."""

    def __init__(self, speed: float) -> None:
        self.speed = speed
        self.spent_ns = 0
        self.free_ns = 0
        """Until then it is busy."""
        self._done: dict[int, int] = {}
        """By group, what is paid for."""

    def turned(self, now_ns: int, directory: KeyRouter) -> None:
        """A turn is over: it has taken so long."""
        count = 0
        for number, served in directory.replicas.items():
            done = served.machine.applied if served.logged else served.commands
            count += max(0, done - self._done.get(number, 0)) * (2 if served.leads else 1)
            self._done[number] = done
        cost_ns = round((TURN_NS + min(count, MOST_COMMANDS) * COMMAND_NS) / self.speed)
        self.spent_ns += cost_ns
        self.free_ns = now_ns + cost_ns
