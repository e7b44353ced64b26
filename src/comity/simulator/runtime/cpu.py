"""A CPU cost model for simulated nodes, used when a case gives them speeds.

Each event loop turn has a small fixed cost, plus a cost per applied log entry (doubled on a leader) or per
command of a leaderless replica. No turn starts while the CPU is busy.
"""

from comity.node.groups.router import KeyRouter

TURN_NS = 10_000
"""Fixed cost of an event loop turn at speed 1."""
COMMAND_NS = 2_500_000
"""Cost per command at speed 1. Deliberately high, so that a load small enough to simulate saturates
a node.
"""
MAX_CHARGED_COMMANDS = 20
"""Maximum commands charged per turn, because a replica that catches up applies large batches cheaply."""


class Processor:
    """Tracks one node's CPU time. A `speed` of 0.5 makes all work take twice as long as a speed of 1."""

    def __init__(self, speed: float) -> None:
        self.speed = speed
        self.spent_ns = 0
        self.busy_until_ns = 0
        self._charged_by_group: dict[int, int] = {}
        """For each group, the applied index or command count charged so far."""

    def charge_turn(self, now_ns: int, directory: KeyRouter) -> None:
        """Charge for the turn that just ended, and mark the CPU busy for that long."""
        count = 0
        for number, served in directory.replicas.items():
            done = served.machine.applied if served.has_log else served.submitted_commands
            count += max(0, done - self._charged_by_group.get(number, 0)) * (2 if served.is_leader else 1)
            self._charged_by_group[number] = done
        cost_ns = round((TURN_NS + min(count, MAX_CHARGED_COMMANDS) * COMMAND_NS) / self.speed)
        self.spent_ns += cost_ns
        self.busy_until_ns = now_ns + cost_ns
