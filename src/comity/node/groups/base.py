"""A keyspace as this node serves it, whatever replicates it: what the node asks of all of them alike."""

from __future__ import annotations

import abc
from collections.abc import Callable, Collection, Sequence
from typing import Any

import msgspec

from comity.keyspaces.options import LEVELS, is_log, is_viewed
from comity.node.clients.command_info import CommandInfo
from comity.node.clients.connection import CommandGroup, Connection
from comity.node.runtime.context import NodeContext
from comity.replica import (
    NEVER,
    REASON_INVALID,
    Committed,
    Member,
    Operation,
    Outcome,
    Record,
    Refused,
    SnapshotRead,
    SnapshotWrite,
    View,
)
from comity.store.scan import COUNTED_EXACTLY

MOST_SKEW_MS = 5_000
PAST = -1
"""A moment that is over."""

REMOTE = 1 << 32
"""So much higher than its number is the key of a keyspace that other nodes serve."""

RUN_COMMANDS = 1024
"""Commands of one connection that a choosy keyspace takes at once."""


class GroupHandle(abc.ABC):
    """One keyspace on this node: its core, its state, and the requests of this node's clients."""

    keyed = False
    """Whether this node replicates registers of it, one a key, rather than a log."""
    choosy = False
    """Whether it looks at each command before that joins a run: see `suits`."""
    core: Any = None
    """The replica of its protocol, None where other nodes hold it."""
    machine: Any
    awaited: set[bytes] | None = None
    """Keys of which `arrivals` tells that something came to them; None where this node does not see it."""
    committed: Collection[Committed] = ()
    """Entries of its log that are not applied yet."""
    followed: Collection[int] = ()
    """Entries of its log that are part of something traced."""
    locking = False
    """Whether keys of it are locked by transactions over several groups."""
    loses = False
    """Whether what it has acknowledged may be lost though no disk is."""
    lags = False
    """Whether these are so many that its clients would wait long."""

    def __init__(self, context: NodeContext, number: int, name: str, protocol: Any) -> None:
        self.context = context
        self.number = number
        self.key = number
        """Turns are planned under this key. One number may have two: of a replica and of a `Remote`."""
        self.name = name
        self.keyspace_name = name.partition(":")[0]
        """The name to show to users. `name` can end with a group number, as in `orders:24`."""
        self.protocol = protocol
        self.logged = is_log(protocol)
        """Whether a log orders everything that happens in it, here or elsewhere."""
        self.viewed = is_viewed(protocol)
        """Whether the control group decides who replicates it."""
        self.asked: dict[int, Callable[[Any], None]] = {}
        """Called with the outcome of something asked of the core, by the number of the request."""
        self.administering = 0
        """How many changes of its members or of its leader are under way."""
        self.installing = False
        """Whether a snapshot is about to replace the state."""
        self.arriving = False
        """Whether other nodes still serve its clients: nobody waits for the replica here."""
        self.scheduled_ns = NEVER
        self.leader = 0
        self.first = 0
        """Where other nodes hold it, the one of them that leads, if one does and can."""
        self.level: str = LEVELS[0]
        """The consistency of its answers, unless less is asked for."""
        self.levels: tuple[str, ...] = LEVELS
        """The levels that may be asked for."""
        self.most_holders = 0
        """On how many nodes a key is."""
        self.write_quorum = 0
        """How many of them have a write when it is acknowledged."""
        self.divided = False
        """Whether both sides of a partition serve it."""
        self.floor: tuple[bytes, ...] = ()
        """Tokens of what its keys were when they came here from other groups: everybody has to see that."""
        self.parts: object = None
        """Of a keyspace whose keys several groups have, which ones."""
        self.apart = False
        """Whether it is one of several groups of a keyspace, and replicates its keys one by one: nobody need
        know which keys are in one group."""
        self.refusals: dict[str, str] = {}
        """Why it cannot give the other levels."""
        self.commands = 0
        """How many clients have given to the replica here."""
        self.closed = ""
        """Why its keys are not served at all now, "" when they are."""
        self.moment = PAST
        """The one of which `refused` tells, see `Gate.look`; PAST where something has changed since."""
        self.refused: tuple[bytes | None, ...] = (None,) * 5
        """By what a command does, why it is not taken: see `CommandInfo.does`."""

    def close(self, reason: str) -> None:
        """Serve its keys no more, or again for no reason."""
        self.closed = reason
        self.moment = PAST

    def configure(self, options: dict[str, Any], replicas: int) -> None:
        """Work out the levels that it gives with these options."""
        self.most_holders = replicas
        if self.protocol.promise is not None:
            promise = self.protocol.promise(msgspec.convert(options, self.protocol.options), replicas)
            self.levels, self.refusals = promise.levels, promise.refusals
            self.divided = promise.partition == "A"
            self.loses, self.write_quorum = promise.loses, promise.write_quorum
            self.most_holders = promise.holders or replicas

    # -- commands

    @abc.abstractmethod
    def take(self, run: CommandGroup) -> None:
        """Carry out commands of one connection, and answer them in their order."""

    def blocks(self, args: list[bytes]) -> bool:
        """Whether a command has to wait for a key that is locked."""
        return False

    def joins(self, connection: Connection, kind: int) -> bool:
        """Whether another command of that kind may join those of its connection that are under way here."""
        return False

    def suits(self, run: CommandGroup, route: CommandInfo, args: list[bytes]) -> bytes | None:
        """Note a command that is to join a run; why it cannot."""
        return None

    def refusal(self) -> bytes | None:
        """Why no command is taken now; None when they are."""
        return None

    def of(self, key: bytes) -> GroupHandle:
        """Who has that key of the keyspace that this one stands for."""
        return self

    def between(self, start: bytes, end: bytes) -> Sequence[tuple[GroupHandle, bytes, bytes]]:
        """(who, from where, up to where) of the keys of that keyspace from one up to another."""
        return ((self, start, end),)

    @property
    def groups(self) -> Sequence[GroupHandle]:
        """Everybody who has keys of the keyspace that this one stands for."""
        return (self,)

    @property
    def sealed(self) -> bool:
        """Whether nothing can be taken until this node knows who has the keys now."""
        return False

    def go_by(self, version: int, *, leaving: bool) -> None:
        """By that version of the catalogue it takes commands. leaving: its keys are being copied."""

    @property
    def tells(self) -> bool:
        """Whether this node learns of every change, so that clients may keep what they read."""
        return self.awaited is not None

    def recall(self) -> None:
        """Others may have the keys now: put back what is not on its way yet."""

    def watch(self, serves: bool) -> None:
        """Have what happens to its keys be told to clients, or not while it is only being given them."""

    def unwritable(self) -> bytes | None:
        """Why it takes reads only; None where it takes writes."""
        return None

    def overfull(self) -> bytes | None:
        """Why no command is taken that adds data; None when they are."""
        return None

    def size(self) -> int:
        """About how many bytes its keys take; 0 where nobody knows."""
        return 0

    def weight(self, key: bytes) -> int:
        """About how many bytes a key takes here; 0 where nobody knows."""
        return 0

    # -- sessions

    def seen_by(self, connection: Connection) -> None:
        """Let the connection's session have seen everything that is applied here, where that can be told."""

    def join_tokens(self, first: bytes, second: bytes) -> bytes:
        """A token that says a session has seen what either says."""
        return max(first, second)

    # -- the turn

    def push(self, now_ns: int) -> None:
        """Hand what has gathered to the core; called each turn before `take`."""

    def commit(self, entries: Sequence[Committed]) -> None:
        """Entries to be applied, in order."""
        raise AssertionError(f"keyspace {self.name} has no log and was given {len(entries)} entries")

    def put_off(self) -> bool:
        """Whether applying takes so long that what this turn has for others should leave first."""
        return False

    def apply(self, now_ns: int, most: int) -> bool:
        """Apply what is committed, so many bytes a turn; True when some is left."""
        return False

    def records(self) -> Sequence[Record]:
        """The records of this turn beside the core's own."""
        return ()

    def journaled(self, records: Sequence[Record]) -> None:
        """These leave for the disk, and entries of the log are followed."""

    def arrivals(self) -> Collection[bytes]:
        """The awaited keys to which something came since this was last asked."""
        return ()

    # -- time

    def oldest_ns(self) -> int:
        """When the first command arrived that is not answered; NEVER for none."""
        return NEVER

    def deadline_ns(self) -> int:
        """When something of this keyspace wants attention at the latest."""
        return NEVER

    def wake(self, now_ns: int) -> None:
        """A deadline of this keyspace has come."""

    def depart(self) -> None:
        """A replica here serves the keyspace again: what is under way is answered still, and nothing joins
        it."""

    def give_up(self) -> None:
        """The keyspace is no more on this node: whoever waits is told what is known."""

    # -- other nodes

    def on_message(self, peer: int, kind: int, body: bytes | memoryview) -> bool:
        """Take a message of another node about this keyspace; False where it is not understood."""
        return False

    def link_up(self, peer: int) -> None:
        """A link to a peer works again: what was sent over it before may be lost."""

    def peer_lost(self, peer: int, gone: bool) -> None:
        """The link to a peer is lost. gone: for its process has ended."""

    def adopt(self, view: View) -> None:
        """The control group gave out a view."""
        self.core.view(self.context.now_ns, view)
        self.context.stirred[self.key] = None

    def administer(self, operation: Operation, done: Callable[[Outcome], None]) -> None:
        """Change who replicates it, or who leads; done is called in some later turn."""
        done(
            Refused(
                REASON_INVALID, "the metadata group manages the replicas of this keyspace; use KEYSPACE ALTER"
            )
        )

    def hand_over(self) -> None:
        """Give leadership to whoever can take it."""

    # -- the state and the log below it

    def compact(self, now_ns: int) -> None:
        """The state was synced: the log up to there may go."""

    def compaction_index(self) -> int:
        """The highest index that needs no record of the log any more."""
        return 0

    def checkpoint(self) -> Sequence[Record]:
        """The records that begin a new segment of the log."""
        return ()

    def copied(self, most_bytes: int) -> Sequence[Record]:
        """All that the log still holds of this keyspace, where it is no more than that; else nothing."""
        return ()

    def snapshot(self, request: SnapshotRead | SnapshotWrite) -> None:
        """Read a piece of a snapshot for the core, or keep one."""
        raise AssertionError(f"keyspace {self.name} has no snapshots")

    def installed(self, index: int, now_ns: int, replaces: bool = False) -> None:
        """A snapshot replaced the state."""
        raise AssertionError(f"keyspace {self.name} has no snapshots")

    # -- looking inside

    @property
    def leads(self) -> bool:
        """Whether others wait for this node to decide."""
        return False

    @property
    def drives(self) -> bool:
        """Whether this node can begin to see to it that its keys get into another group."""
        return self.leads

    @property
    def follows(self) -> bool:
        """Whether it learns of all that happens there, and so can go on with that."""
        return True

    @property
    def alone(self) -> bool:
        """Whether there is nobody to hand over to."""
        return True

    @property
    def idle(self) -> bool:
        """Whether no client waits for an answer."""
        return True

    @property
    def view(self) -> View | None:
        """The view in force on this node; None where the protocol has none."""
        return None

    def known(self) -> Sequence[Member]:
        """Members with their addresses, as far as this keyspace knows them."""
        return ()

    def ahead_ms(self) -> int:
        """Return how far a log's time is ahead of this node's, or 0 if clock skew can explain it."""
        ahead_ms: int = self.machine.stamp_ms - self.context.wall_ms if self.logged else 0
        return ahead_ms if ahead_ms > MOST_SKEW_MS else 0

    def health(self) -> str:
        """Why this keyspace cannot be served now, "" when it can."""
        return ""

    def count_keys(self, most: int = COUNTED_EXACTLY) -> tuple[int | None, bool]:
        """(how many keys the replica here has, whether that is exact); None where there is none. most: so
        many are looked at."""
        return None, False

    def digest(self) -> tuple[int, bytes]:
        """(position, digest of all data of this replica)."""
        return 0, b""

    def status(self) -> dict[str, Any]:
        """For /status."""
        return {"protocol": self.protocol.name, "held": False}

    def check(self) -> None:
        """Audit the core and the bookkeeping here."""


class MigratingGroup(GroupHandle):
    """Where commands belong whose keys are between two groups: they wait."""

    sealed = True

    def take(self, run: CommandGroup) -> None:
        """The gate keeps every command before this."""
        raise AssertionError("a command was admitted whose keys nobody has")


class UnavailableGroup(GroupHandle):
    """Where commands belong that nobody can carry out, for a reason that `closed` gives."""

    def take(self, run: CommandGroup) -> None:
        """The gate refuses every command before this."""
        raise AssertionError(f"a command was admitted to a keyspace that is closed: {self.closed}")
