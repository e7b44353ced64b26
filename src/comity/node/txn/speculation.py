"""The queue and the conflict sets for the speculative execution of scripts in one group.

A request that shares no key with the requests in flight runs at once. Any other waits for them. The requests
that have accumulated then run as one batch, each seeing the writes of the earlier ones.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import msgspec

from comity.node.clients.connection import ClientRequest
from comity.store.scripts.effects import Read
from comity.store.scripts.overlay import Overlay

OverlayFunction = Callable[[Overlay], bytes]
"""Executes a request on an overlay, which buffers its writes, and returns the reply to the client."""

MAX_BATCH_REQUESTS = 256
CONFLICTS_BEFORE_HOLD = 3
"""The number of conflicts after which a short script holds back the other writes to its group. A long script
does so after the first.
"""


class SpeculativeRequest(msgspec.Struct, eq=False):
    """A script or transaction that is first executed on an overlay (a private write buffer), and whose writes
    are then replicated.
    """

    request: ClientRequest
    execute: OverlayFunction
    footprint: frozenset[object]
    """The declared keys and the connection number, for conflict detection. Empty if any key may be
    accessed.
    """
    requeue: Callable[[], None] = lambda: None
    """Puts the command back in the client's queue, to be routed again, for example after its keys have
    migrated.
    """
    watches: tuple[Read, ...] = ()
    """The keys that the transaction watches, with the versions that they had at WATCH."""
    reply: bytes = b""
    """The reply from the latest execution, which is sent once its writes have been applied."""
    conflicts: int = 0
    """The number of earlier attempts that failed with a version conflict."""
    is_long: bool = False
    """Whether the request has to run in slices; see `long_scripts`."""
    is_caught_up: bool = False
    """Whether this node has caught up with the metadata group since the request arrived."""
    is_replica_current: bool = False
    """Whether the replica has applied every write that was acknowledged before the request arrived."""
    is_pipelined: bool = False
    """Whether the request was taken from its connection's queue behind another; see `script_pipeline`."""

    @property
    def is_starving(self) -> bool:
        """Whether the next attempt should hold back the other writes to the group."""
        return self.conflicts >= (1 if self.is_long else CONFLICTS_BEFORE_HOLD)

    def watches_writes_of(self, overlay: Overlay) -> bool:
        """Return whether the earlier requests of a batch may have written a key that this one watches. It
        must then wait for their commit, because WATCH compares the versions in the replica.
        """
        return any(
            overlay.all_keys_deleted or key in overlay.dirty or key in overlay.drafts
            for key, _, _ in self.watches
        )


class ConflictSet(msgspec.Struct, eq=False):
    """Executed requests whose writes form one log command, and so are applied all or not at all.

    Normally this is a whole batch. A batch that contains a retry is split, so that a request shares a set
    with a retried one only if keys or connections link them.
    """

    items: dict[int, SpeculativeRequest] = {}
    """The requests, by their position in the execution order."""
    effects: dict[int, list[list[bytes]]] = {}
    """The write and publish commands that each request produced, by its position in the execution order."""
    footprint: set[object] = set()
    """The keys that the requests access, and their connection numbers."""
    publications: list[list[bytes]] = []
    """The PUBLISH commands to run once the effects have been applied."""
    swap_epoch: int = 0
    """The group's swap epoch (see `Catalogue.swap_epochs`) when the requests were proposed. In a later epoch,
    a retry must be routed again.
    """
    catalogue_version: int = 0
    """This node's catalogue version when the requests were proposed."""

    def add(
        self, position: int, item: SpeculativeRequest, effects: list[list[bytes]], footprint: set[object]
    ) -> None:
        """Add an executed request, with the write and publish commands that it produced (`effects`), and its
        keys and connection number (`footprint`).
        """
        self.items[position], self.effects[position] = item, effects
        self.footprint |= footprint


def merge_overlapping(index: dict[object, ConflictSet], footprint: set[object]) -> ConflictSet:
    """Merge all conflict sets that share a key or connection with `footprint` into one, and return it.
    `index` maps each key and connection number to its set, and is updated.
    """
    found = {id(index[element]): index[element] for element in footprint if element in index}
    conflict_set, *others = found.values() or (ConflictSet(),)
    for other in others:
        conflict_set.items |= other.items
        conflict_set.effects |= other.effects
        conflict_set.footprint |= other.footprint
    for element in (*footprint, *(element for other in others for element in other.footprint)):
        index[element] = conflict_set
    return conflict_set


class SpeculationQueue(msgspec.Struct, eq=False):
    """One group's speculative requests that are waiting or in flight."""

    incoming: deque[SpeculativeRequest] = msgspec.field(default_factory=deque)
    deferred: deque[SpeculativeRequest] = msgspec.field(default_factory=deque)
    """Requests that wait for a conflicting one in flight. All arrived before those in `incoming`."""
    in_flight: dict[int, ConflictSet] = {}
    """The conflict sets that are proposed but not yet applied, by `id()`."""
    busy_footprint: set[object] = set()
    """The keys and connection numbers of the requests that are in flight or deferred. A new request that uses
    one of them must wait.
    """
    blocked: bool = False
    """True while a deferred request may access any key, so that no later request may overtake it."""
    long_request: SpeculativeRequest | None = None
    """The long script that is running. All other requests wait for it."""
    conflicted: list[ConflictSet] = []
    """The sets that have failed validation since the last `ScriptCommitter.tick`."""
    has_yielded: bool = False
    """Whether the next batch has already waited for blocking commands, which it does only once."""

    @property
    def has_starving_request(self) -> bool:
        """Whether any unanswered request needs the group's other writes held back."""
        proposed = [item for each in self.in_flight.values() for item in each.items.values()]
        items = (self.long_request, *proposed, *self.deferred, *self.incoming)
        return any(item is not None and item.is_starving for item in items)

    def pop_runnable(self) -> list[SpeculativeRequest]:
        """Remove and return the next batch of runnable requests in arrival order, deferring those that
        conflict.
        """
        found: list[SpeculativeRequest] = []
        while self.incoming and len(found) < MAX_BATCH_REQUESTS and not self.blocked:
            item = self.incoming.popleft()
            if not self.in_flight or (item.footprint and self.busy_footprint.isdisjoint(item.footprint)):
                found.append(item)
            else:
                self.deferred.append(item)
                self.busy_footprint |= item.footprint
                self.blocked = not item.footprint
        return found

    def on_proposed(self, conflict_set: ConflictSet) -> None:
        """Record that the writes of a set of requests have been proposed to the log, so that later requests
        on the same keys or connections wait.
        """
        self.in_flight[id(conflict_set)] = conflict_set
        self.busy_footprint |= conflict_set.footprint

    def on_completed(self, conflict_set: ConflictSet) -> None:
        """Record that the writes of a set of requests have been applied or rejected, and move the deferred
        requests back to `incoming`.
        """
        del self.in_flight[id(conflict_set)]
        self.busy_footprint = set().union(*[other.footprint for other in self.in_flight.values()])
        self.incoming.extendleft(reversed(self.deferred))
        self.deferred.clear()
        self.blocked = False
