"""SWIM's membership table, in which each member's (incarnation, status) only increases (SWIM 4.2)."""

from comity.detectors.detector import Status
from comity.replica import NodeId, SeededRng


def overrides(status: int, incarnation: int, held_status: int, held_incarnation: int) -> bool:
    """Return True if an update supersedes a member's stored state.

    A higher incarnation wins, and within one incarnation dead beats suspect beats alive. Tables that saw the
    same updates are therefore equal, in any order. Unlike the paper's Confirm, dead yields to a higher
    incarnation, because nodes restart and a false verdict must be refutable.
    """
    return (incarnation, status) > (held_incarnation, held_status)


class MemberState:
    """A member's status, and the incarnation that it applies to."""

    __slots__ = ("incarnation", "status")

    def __init__(self) -> None:
        self.status = Status.ALIVE
        self.incarnation = 0


class MemberTable:
    """The other members, and the order in which they are probed.

    Members are probed round-robin in an order that is reshuffled each round (SWIM 4.3), so two probes of one
    of n members are less than 2n periods apart. The shuffle is an incremental Fisher-Yates, which gives a new
    member a random position in the rest of the round.
    """

    def __init__(self, stream: SeededRng) -> None:
        self.stream = stream
        """The random generator for the probe order and the choice of members."""
        self.rows: dict[NodeId, MemberState] = {}
        """The state of each member."""
        self.dead_count = 0
        self._probe_order: list[NodeId] = []
        self._next_probe_index = 0

    def __len__(self) -> int:
        return len(self.rows)

    def add(self, node: NodeId) -> None:
        """Add a member as alive."""
        self.rows[node] = MemberState()
        self._probe_order.append(node)

    def remove(self, node: NodeId) -> None:
        self.dead_count -= self.rows.pop(node).status is Status.DEAD
        place = self._probe_order.index(node)
        del self._probe_order[place]
        if place < self._next_probe_index:
            self._next_probe_index -= 1

    def apply(self, node: NodeId, status: Status, incarnation: int) -> bool:
        """Apply an update about a member if it is newer, and return whether it was."""
        row = self.rows[node]
        if not overrides(status, incarnation, row.status, row.incarnation):
            return False
        self.dead_count += (status is Status.DEAD) - (row.status is Status.DEAD)
        row.status, row.incarnation = status, incarnation
        return True

    def next_probe_target(self) -> NodeId | None:
        """Return the next member to probe that is not dead, or None if there is none."""
        for _ in range(2 * len(self._probe_order)):
            if self._next_probe_index >= len(self._probe_order):
                self._next_probe_index = 0
            order, place = self._probe_order, self._next_probe_index
            drawn = self.stream.between(place, len(order) - 1)
            order[place], order[drawn] = order[drawn], order[place]
            node = order[place]
            self._next_probe_index += 1
            if self.rows[node].status is not Status.DEAD:
                return node
        return None

    def random_helpers(self, count: int, target: NodeId) -> list[NodeId]:
        """Return up to `count` random members other than `target` that are neither suspect nor dead."""
        able = [
            node for node in self._probe_order if self.rows[node].status is Status.ALIVE and node != target
        ]
        for place in range(min(count, len(able))):
            other = place + self.stream.below(len(able) - place)
            able[place], able[other] = able[other], able[place]
        return able[:count]

    def random_dead(self) -> NodeId | None:
        """Return a random dead member, or None if there is none."""
        if not self.dead_count:
            return None
        return self.stream.pick([node for node in self._probe_order if self.rows[node].status is Status.DEAD])
