"""Removal of tombstones, so that a removed key costs nothing and cannot come back (CASPaxos, section 3.1).

In order: the tombstone is accepted by *every* acceptor (2a); every proposer forgets its cached promise, goes
above the tombstone's ballot and has no undecided change of the key (2b); every acceptor that holds exactly
this tombstone, and has promised nothing since, removes it and from then on refuses ballots up to it (2c,
2d). The paper gives proposers ages, and acceptors an age per proposer, to refuse what is late; here one
number does, the floor: a late message carries a ballot below the tombstone's, since a later ballot would
have been promised, and then the acceptor keeps the register.
"""

from __future__ import annotations

from collections.abc import Iterator

from comity.protocols.paxos.acceptor_table import AcceptorTable
from comity.protocols.paxos.ballots import NONE, Ballot
from comity.protocols.paxos.common import Common
from comity.protocols.paxos.messages import Erase, Erased, Release, Released
from comity.protocols.paxos.outbox import Outbox
from comity.protocols.paxos.timers import Timed
from comity.replica import NEVER, NodeId
from comity.replica.registers import CLIENT

TOMBSTONE_BYTES = 4096
"""No tombstone is longer."""
COLLECT_RESENDS = 3


class Collection(Timed):
    """One tombstone on its way out."""

    __slots__ = ("answered", "ballot", "item", "key", "resends")

    def __init__(self, key: bytes) -> None:
        super().__init__()
        self.key = key
        self.ballot: Ballot = NONE
        """Under which every acceptor holds it."""
        self.item: Release | Erase | None = None
        """What everybody is asked now; None while it is being replicated."""
        self.answered: dict[NodeId, bool] = {}
        self.resends = 0


class CollectTimer(Timed):
    """Tombstones are old enough to be collected."""

    __slots__ = ()


class SweepTimer(Timed):
    """Registers are to be looked through for tombstones that nobody remembers."""

    __slots__ = ()


class TombstoneCollector:
    """The tombstones that this replica wrote, and those that it finds."""

    def __init__(self, common: Common, acceptors: AcceptorTable, mail: Outbox) -> None:
        self.common = common
        self.options = common.options
        self.acceptors = acceptors
        self.mail = mail
        self.random = common.context.stream("paxos.sweep")
        self.tombstones: dict[bytes, int] = {}
        """Keys to be collected, with the time from which on; nearly in the order of time."""
        self.collections: dict[bytes, Collection] = {}
        self.collect_timer = CollectTimer()
        self.sweep_timer = SweepTimer()
        self.sweep_position: tuple[int, bytes] = (0, b"")
        self.sweep_again = False

    # -- which

    def remember(self, now_ns: int, key: bytes, delay_ns: int) -> None:
        """Collect a tombstone after a while; where too many wait, the sweep will find it again."""
        if key in self.tombstones or key in self.collections:
            return
        if len(self.tombstones) >= self.options.max_tombstones:
            self.start_sweep(now_ns)
            return
        self.tombstones[key] = now_ns + delay_ns
        if self.collect_timer.due_ns > now_ns + delay_ns or self.collect_timer.due_ns < 0:
            self.common.timers.arm(self.collect_timer, now_ns + delay_ns)

    def due(self, now_ns: int) -> Iterator[bytes]:
        """Keys whose time has come, a bounded number at once."""
        room = self.options.collect_window - len(self.collections)
        due = [key for key, due_ns in self.tombstones.items() if due_ns <= now_ns][: max(room, 0)]
        for key in due:
            del self.tombstones[key]
            yield key
        if self.tombstones:
            earliest_ns = max(min(self.tombstones.values()), now_ns + self.options.collect_ns // 8)
            self.common.timers.arm(self.collect_timer, earliest_ns)

    def start_sweep(self, now_ns: int) -> None:
        """Look through all registers once, a few at a time."""
        if self.sweep_timer.due_ns == NEVER or self.sweep_timer.due_ns < 0:
            self.common.timers.arm(self.sweep_timer, now_ns + self.options.sweep_ns)
        else:
            self.sweep_again = True

    def sweep(self, now_ns: int, timer: SweepTimer) -> None:
        """Look at the next few. A key that was prepared and never written counts as removed too."""
        cells, options = self.acceptors.disk.cells, self.options
        last: tuple[int, bytes] | None = None
        seen = 0
        for position, name, cell in cells.walk(self.sweep_position[0]):
            if (position, name) <= self.sweep_position:
                continue
            if seen == options.sweep_keys or (seen and cells.full):
                break
            seen += 1
            last = (position, name)
            if name[:1] == CLIENT and len(cell) <= TOMBSTONE_BYTES and self.acceptors.removed(cell):
                if len(self.tombstones) < options.max_tombstones:
                    self.remember(now_ns, name[1:], self.again_ns())
                else:
                    self.sweep_again = True
        self.sweep_position = last or (0, b"")
        if last is None:
            if not self.sweep_again:
                return
            self.sweep_again = False
        self.common.timers.arm(timer, now_ns + options.sweep_ns)

    # -- one after the other

    def begin(self, key: bytes) -> None:
        """Step 2a: a round replicates the tombstone to everybody."""
        self.collections[key] = Collection(key)

    def replicated(self, now_ns: int, key: bytes, ballot: Ballot | None) -> None:
        """The round is over: every acceptor holds the tombstone under that ballot, or None. Step 2b."""
        collection = self.collections.get(key)
        if collection is None or collection.item is not None:
            return
        if ballot is None:
            self.end(now_ns, collection)
            return
        collection.ballot = ballot
        self.enter(now_ns, collection, Release(key, ballot))

    def enter(self, now_ns: int, collection: Collection, item: Release | Erase) -> None:
        """Begin the next step: everybody is asked, everybody has to answer."""
        collection.item = item
        collection.answered = {}
        collection.resends = 0
        self.common.timers.arm(collection, now_ns + self.common.pace.patience_ns())
        self.mail.ask_everyone(item)

    def on_released(self, now_ns: int, sender: NodeId, item: Released) -> None:
        """A proposer is above the tombstone; once all are, it may be removed."""
        collection = self.answered(now_ns, sender, item, Release, item.free)
        if collection is not None:
            self.enter(now_ns, collection, Erase(item.key, item.ballot))

    def on_erased(self, now_ns: int, sender: NodeId, item: Erased) -> None:
        """An acceptor has removed it, or keeps it because somebody uses the key again."""
        collection = self.answered(now_ns, sender, item, Erase, item.gone)
        if collection is not None:
            self.common.report.count("collected")
            self.end(now_ns, collection)

    def answered(
        self, now_ns: int, sender: NodeId, item: Released | Erased, kind: type, agreed: bool
    ) -> Collection | None:
        """The collection that this answer is for, once everybody has agreed. It ends where one does not."""
        collection = self.collections.get(item.key)
        if collection is None or type(collection.item) is not kind or collection.ballot != item.ballot:
            return None
        if not agreed:
            self.end(now_ns, collection)
            return None
        collection.answered[sender] = True
        return collection if self.common.electorate.has_everyone(collection.answered) else None

    def end(self, now_ns: int, collection: Collection) -> None:
        """Done, or to be tried again later if a tombstone is left here."""
        collection.due_ns = -1
        self.collections.pop(collection.key, None)
        if self.acceptors.removed(self.acceptors.disk.cells.get(CLIENT + collection.key)):
            self.remember(now_ns, collection.key, self.again_ns())

    def again_ns(self) -> int:
        """Random, for another replica may be at the same tombstone, and both would fail for ever."""
        return self.options.collect_ns * self.random.between(8, 64) // 8

    def ask_again(self, now_ns: int, collection: Collection) -> None:
        """Somebody has not answered: a node that is down holds up the collection, and nothing else."""
        if collection.resends >= COLLECT_RESENDS or collection.item is None:
            self.end(now_ns, collection)
            return
        collection.resends += 1
        self.mail.ask(self.common.electorate.without(collection.answered), collection.item)
        self.common.timers.arm(collection, now_ns + self.common.pace.patience_ns() * 2)

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        waiting, under_way = len(self.tombstones), len(self.collections)
        if waiting > self.options.max_tombstones or under_way > self.options.collect_window:
            return f"{waiting} tombstones wait, {under_way} are being collected"
        return ""
