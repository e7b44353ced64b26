"""Keeps all connections of an application machine at one node, so that many machines use all nodes.

Choosing a node for each connection was rejected: a search cursor exists on one node, and so does the target
of tracking's REDIRECT. The processes of a machine agree without talking, because each derives the same order
of the nodes from the machine's number or name.
"""

import time
import zlib
from collections.abc import Awaitable, Callable, Collection, Iterable

from comity.client.member import Member

CURSOR_IDLE_S = 300.0
"""How long a node keeps an idle search cursor by default."""


class Spreading:
    """Chooses the one node that a client uses. `machine` is a number, counted from 1, or a name."""

    def __init__(self, machine: int | str, zone: str) -> None:
        self._position = machine - 1 if isinstance(machine, int) else zlib.crc32(machine.encode())
        self._zone = zone
        self._order: list[Member] = []
        self._current: Member | None = None
        self._cursor_until_s = 0.0
        self._is_in_doubt = False
        """Whether a call has had a problem at the current node since the last `find_lag`."""
        self.probe_key = b"comity-probe"
        """The key of the last call that had a problem. Reading it shows whether a node keeps up."""

    def rank(self, nodes: Collection[Member], seeds: Iterable[Member]) -> None:
        """Order the nodes for this machine: those of its zone, the others, and then the other seeds."""
        order: list[Member] = []
        for is_near in (True, False):
            some = [each for each in nodes if (not self._zone or each.zone == self._zone) == is_near]
            some.sort(key=lambda each: (each.host, each.port))
            first = self._position % max(1, len(some))
            order += some[first:] + some[:first]
        if self._current not in order:
            self._current = None
        self._order = order + [seed for seed in seeds if seed not in order]

    def choose(self, but: Member | None = None) -> Member | None:
        """Return the client's node, or the next one if that is `but`. Return None if none is up.

        The client returns to an earlier node of its order only while nothing ties it to the current one.
        """
        current = self._current
        if current is None or current.unavailable or not self._is_tied(current):
            current = self._current = self._first_up()
        return self._first_up(but) if current is but else current

    def _first_up(self, but: Member | None = None) -> Member | None:
        """Return the first node that is up, and one that lags only if all do."""
        up = (each for each in self._order if not (each is but or each.down or each.unreachable))
        return min(up, key=lambda each: each.lagging, default=None)

    def _is_tied(self, member: Member) -> bool:
        """Return whether a call, a subscription, a dedicated connection or a cursor may be using a node."""
        return member.in_flight > 0 or time.monotonic() < self._cursor_until_s

    def note_cursor(self) -> None:
        """Stay at the node of the next call for as long as a cursor there may live."""
        self.choose()
        self._cursor_until_s = time.monotonic() + CURSOR_IDLE_S

    def suspect(self, member: Member, key: bytes | None) -> None:
        """Record that a call on `key`, if that is known, has waited long or failed at a node."""
        if member is self._current:
            self._is_in_doubt = True
            self.probe_key = self.probe_key if key is None else key

    async def find_lag(self, keeps_up: Callable[[Member], Awaitable[bool]]) -> None:
        """Update `Member.lagging`. A node that was away counts as lagging until it has answered a read."""
        for member in self._order:
            if member.down or member.unreachable:
                member.lagging = True
            elif member.lagging:
                member.lagging = not await keeps_up(member)
        current, is_in_doubt, self._is_in_doubt = self._current, self._is_in_doubt, False
        if current is None or current.unavailable or not is_in_doubt or await keeps_up(current):
            return
        # During an election, no node answers. It may end just before the other node is asked.
        other = self._first_up(but=current)
        if other is not None and await keeps_up(other):
            current.lagging = not await keeps_up(current)
