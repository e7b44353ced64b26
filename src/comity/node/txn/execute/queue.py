"""The scripts of one group that wait for their execution or for their commit.

A request that shares no key with the requests in flight runs at once. Any other waits for them. The requests
that have accumulated then run as one batch, each seeing the writes of the earlier ones.

After a conflict, a script retries only with scripts that share its keys, so a contended key does not delay
the rest. It takes the rest of its pipeline along only in the attempt in which the shard's last retry
succeeded. Otherwise a write that follows each commit, such as a woken worker's pop, would waste the pipeline
once for each script.
"""

from collections import deque

import msgspec

from comity.node.txn.commit.one_group import ConflictSet
from comity.node.txn.retries import is_starving
from comity.node.txn.transaction import Transaction
from comity.store.scripts.overlay import Overlay

MAX_BATCH_REQUESTS = 256


def merge_overlapping(index: dict[object, ConflictSet], footprint: set[object]) -> ConflictSet:
    """Merge all conflict sets that share a key or connection with `footprint` into one, and return it.
    `index` maps each key and connection number to its set, and is updated. Every element of `footprint` joins
    the set's own, so that no entry is left pointing to a set that a later merge has absorbed.
    """
    found = {index[element] for element in footprint if element in index}
    conflict_set, *others = sorted(found, key=lambda each: next(iter(each.items), -1)) or (ConflictSet(),)
    conflict_set.footprint |= footprint
    for other in others:
        conflict_set.items |= other.items
        conflict_set.effects |= other.effects
        conflict_set.footprint |= other.footprint
    for element in (*footprint, *(element for other in others for element in other.footprint)):
        index[element] = conflict_set
    return conflict_set


def linked_by_keys(txns: list[Transaction]) -> list[list[Transaction]]:
    """Divide transactions into batches that share no reserved key, each in the given order."""
    index: dict[object, ConflictSet] = {}
    for position, txn in enumerate(txns):
        footprint: set[object] = {position, *txn.reserved_keys}
        merge_overlapping(index, footprint).add(position, txn, [], footprint)
    batches: dict[ConflictSet, list[Transaction]] = {}
    for position, txn in enumerate(txns):
        batches.setdefault(index[position], []).append(txn)
    return list(batches.values())


class SpeculationQueue(msgspec.Struct, eq=False):
    """One group's speculative requests that are waiting or in flight."""

    incoming: deque[Transaction] = msgspec.field(default_factory=deque)
    deferred: deque[Transaction] = msgspec.field(default_factory=deque)
    """Requests that wait for a conflicting one in flight. All arrived before those in `incoming`."""
    in_flight: dict[int, ConflictSet] = {}
    """The conflict sets that are proposed but not yet applied, by `id()`."""
    busy_footprint: set[object] = set()
    """The keys and connection numbers of the requests that are in flight or deferred. A new request that uses
    one of them must wait.
    """
    blocked: bool = False
    """True while a deferred request may access any key, so that no later request may overtake it."""
    long_request: Transaction | None = None
    """The long script that is running."""
    long_overlay: Overlay | None = None
    """Its overlay, from the first slice on."""
    conflicted: list[ConflictSet] = []
    """The sets that have failed validation since the last `ReplicaExecutor.tick`."""
    has_yielded: bool = False
    """Whether the next batch has already waited for blocking commands, which it does only once."""

    @property
    def has_starving_request(self) -> bool:
        """Whether any unanswered request needs the group's other writes held back."""
        proposed = [txn for each in self.in_flight.values() for txn in each.items.values()]
        txns = (self.long_request, *proposed, *self.deferred, *self.incoming)
        return any(txn is not None and is_starving(txn) for txn in txns)

    def pop_runnable(self) -> list[Transaction]:
        """Remove and return the next batch of runnable requests in arrival order, deferring those that
        conflict.
        """
        found: list[Transaction] = []
        while self.incoming and len(found) < MAX_BATCH_REQUESTS and not self.blocked:
            txn = self.incoming.popleft()
            if not (self.in_flight and self.defers(txn)):
                found.append(txn)
        return found

    def pop_beside_long_request(self) -> list[Transaction]:
        """Like `pop_runnable`, for the short requests that declare no key of the long script. The others stay
        queued, with those that follow them on their connections.
        """
        assert self.long_request is not None
        connections, declared = {self.long_request.request.connection.number}, self.long_request.accessed_keys
        touched = set() if self.long_overlay is None else self.long_overlay.touched_keys
        txns, held = self.incoming, []
        self.incoming = deque()
        for txn in txns:
            number, keys = txn.request.connection.number, txn.footprint
            is_apart = keys.isdisjoint(touched) and keys.isdisjoint(declared)
            if is_apart and not txn.is_long and number not in connections:
                self.incoming.append(txn)
            else:
                held.append(txn)
                connections.add(number)
        found = self.pop_runnable()
        self.incoming += held
        return found

    def defers(self, txn: Transaction) -> bool:
        """Defer the next request if it has to wait for those in flight, and return whether it does."""
        if txn.footprint and not self.blocked and self.busy_footprint.isdisjoint(txn.footprint):
            return False
        self.deferred.append(txn)
        self.busy_footprint |= txn.footprint
        self.blocked |= not txn.footprint
        return True

    def on_proposed(self, conflict_set: ConflictSet) -> None:
        """Record that the writes of a set of requests have been proposed to the log, so that later requests
        on the same keys or connections wait.
        """
        conflict_set.queued_behind = lambda: (*self.deferred, *self.incoming)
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
