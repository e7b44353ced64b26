"""What waits to be tried on a keyspace, and what was tried together.

What shares no key with others may be tried while these are in the log; what does waits for them, and then
all that came meanwhile is tried at once, each on what those before it have done.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import msgspec

from comity.node.clients.connection import CommandGroup
from comity.store.scripts.effects import Read
from comity.store.scripts.overlay import Overlay

Work = Callable[[Overlay], bytes]
"""Does something on a trial; the reply to its client."""

MOST_AT_ONCE = 256


class SpeculativeRequest(msgspec.Struct, eq=False):
    """Something a client waits for that is tried, and then logged."""

    run: CommandGroup
    work: Work
    marks: frozenset[object]
    """The keys that it names, and its connection; none where it may have any key."""
    back: Callable[[], None] = lambda: None
    """Has its client send it again, where its keys are elsewhere now."""
    watches: tuple[Read, ...] = ()
    reply: bytes = b""
    again: bool = False
    """Whether it was tried in vain before."""


class ConflictSet(msgspec.Struct, eq=False):
    """Items that share keys, or a connection: all of them are done, or none."""

    items: dict[int, SpeculativeRequest] = {}
    """By their place in the order in which they ran."""
    effects: dict[int, list[list[bytes]]] = {}
    marks: set[object] = set()
    publications: list[list[bytes]] = []
    """Messages that are sent when it is done."""

    def add(
        self, place: int, item: SpeculativeRequest, effects: list[list[bytes]], marks: set[object]
    ) -> None:
        """An item was tried. marks: what it shares with others."""
        self.items[place], self.effects[place] = item, effects
        self.marks |= marks


def joined(groups: dict[object, ConflictSet], marks: set[object]) -> ConflictSet:
    """The one group of all that has one of these marks."""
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
    """The items of one keyspace that are not done yet."""

    fresh: deque[SpeculativeRequest] = msgspec.field(default_factory=deque)
    held: deque[SpeculativeRequest] = msgspec.field(default_factory=deque)
    """Came before the fresh ones, and wait for what is under way."""
    under_way: dict[int, ConflictSet] = {}
    """What is in the log and not yet applied, by its id."""
    busy: set[object] = set()
    """Marks of what is under way, or held."""
    blocked: bool = False
    """Whether one is held that may have any key: nobody overtakes it."""

    def take(self) -> list[SpeculativeRequest]:
        """What can be tried now, in the order in which it came; the next when some of it is done."""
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
        """It is in the log."""
        self.under_way[id(group)] = group
        self.busy |= group.marks

    def end(self, group: ConflictSet) -> None:
        """It is applied, or never will be: who waited for it can be tried."""
        del self.under_way[id(group)]
        self.busy = set().union(*[other.marks for other in self.under_way.values()])
        self.fresh.extendleft(reversed(self.held))
        self.held.clear()
        self.blocked = False
