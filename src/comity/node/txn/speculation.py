"""The queue and the conflict sets for the speculative execution of scripts in one group.

A request that shares no key with the requests in flight runs at once. Any other waits for them. The requests
that have accumulated then run as one batch, each seeing the writes of the earlier ones.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import msgspec

from comity.node.clients.connection import CommandGroup
from comity.store.scripts.effects import Read
from comity.store.scripts.overlay import Overlay

Work = Callable[[Overlay], bytes]
"""Executes a request on an overlay and returns the reply to the client."""

MOST_AT_ONCE = 256


class SpeculativeRequest(msgspec.Struct, eq=False):
    """A script or transaction that is executed on an overlay first, and whose effects are then replicated."""

    run: CommandGroup
    work: Work
    marks: frozenset[object]
    """The declared keys and the connection number, for conflict detection. Empty if any key may be
    accessed.
    """
    back: Callable[[], None] = lambda: None
    """Puts the command back in the client's queue, to be routed again after its keys have migrated."""
    watches: tuple[Read, ...] = ()
    reply: bytes = b""
    again: bool = False
    """True if an earlier attempt failed with a version conflict."""


class ConflictSet(msgspec.Struct, eq=False):
    """Requests that share keys or a connection, and whose effects are therefore applied all or not at all."""

    items: dict[int, SpeculativeRequest] = {}
    """The requests, by their position in the execution order."""
    effects: dict[int, list[list[bytes]]] = {}
    marks: set[object] = set()
    publications: list[list[bytes]] = []
    """The PUBLISH commands to run once the effects have been applied."""

    def add(
        self, place: int, item: SpeculativeRequest, effects: list[list[bytes]], marks: set[object]
    ) -> None:
        """Add an executed request with its effects and its footprint (its keys and connection number)."""
        self.items[place], self.effects[place] = item, effects
        self.marks |= marks


def joined(groups: dict[object, ConflictSet], marks: set[object]) -> ConflictSet:
    """Merge all conflict sets that overlap `footprint` into one, update the index, and return that set."""
    found = {id(groups[mark]): groups[mark] for mark in marks if mark in groups}
    group, *others = found.values() or (ConflictSet(),)
    for other in others:
        group.items |= other.items
        group.effects |= other.effects
        group.marks |= other.marks
    for mark in (*marks, *(mark for other in others for mark in other.marks)):
        groups[mark] = group
    return group


class SpeculationQueue(msgspec.Struct, eq=False):
    """One group's speculative requests that are waiting or in flight."""

    fresh: deque[SpeculativeRequest] = msgspec.field(default_factory=deque)
    held: deque[SpeculativeRequest] = msgspec.field(default_factory=deque)
    """Requests that wait for a conflicting one in flight. All arrived before those in `incoming`."""
    under_way: dict[int, ConflictSet] = {}
    """The conflict sets that are proposed but not yet applied, by `id()`."""
    busy: set[object] = set()
    """The union of the footprints of the requests that are in flight or deferred."""
    blocked: bool = False
    """True while a deferred request may access any key, so that no later request may overtake it."""

    def take(self) -> list[SpeculativeRequest]:
        """Remove and return the next batch of runnable requests in arrival order, deferring those that
        conflict.
        """
        found: list[SpeculativeRequest] = []
        while self.fresh and len(found) < MOST_AT_ONCE and not self.blocked:
            item = self.fresh.popleft()
            if not self.under_way or (item.marks and self.busy.isdisjoint(item.marks)):
                found.append(item)
            else:
                self.held.append(item)
                self.busy |= item.marks
                self.blocked = not item.marks
        return found

    def begin(self, group: ConflictSet) -> None:
        """Record that a conflict set has been proposed to the log."""
        self.under_way[id(group)] = group
        self.busy |= group.marks

    def end(self, group: ConflictSet) -> None:
        """Record that a conflict set has been applied or has failed, and reconsider the deferred requests."""
        del self.under_way[id(group)]
        self.busy = set().union(*[other.marks for other in self.under_way.values()])
        self.fresh.extendleft(reversed(self.held))
        self.held.clear()
        self.blocked = False
