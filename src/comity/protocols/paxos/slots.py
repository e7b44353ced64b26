"""A proposer's per-key state: waiting operations, the current ballot, and undecided attempts."""

import enum
from collections import deque

import msgspec

from comity.protocols.paxos.messages import Accept, Prepare
from comity.protocols.paxos.proposer import Proposer
from comity.replica import NEVER, KeyOperation, NodeId, RequestId
from comity.replica.resends import Resends


class Phase(enum.IntEnum):
    """The phase of a key's current round."""

    IDLE = 0
    PREPARE = 1
    ACCEPT = 2
    BACKOFF = 3


IDLE, PREPARE, ACCEPT, BACKOFF = Phase  # A global is faster to read than a member of an enum.


class PendingOperation(msgspec.Struct, eq=False):
    """A pending client operation or, if `operation` is None, the migration of a key into a new view.

    `reply_by_attempt` maps the ballot counter of each undecided attempt to the reply that is due if that
    attempt took effect. `epoch` is the view epoch of the last attempt.
    """

    request: RequestId
    operation: KeyOperation | None
    reply_by_attempt: dict[int, bytes] = {}
    epoch: int = 0
    abandoned: bool = False
    """Whether the operation was given up, so that later rounds skip it."""
    is_repair: bool = False
    """Whether it is no migration, but a round that `Repairs` has started."""


class Attempt(msgspec.Struct, eq=False):
    """A write that this node proposed and does not know to be chosen.

    `parent` is the ballot counter of this node's last change in the value that it built on, or 0. The attempt
    also tracks the acceptors that never accepted it and never will.
    """

    parent: int
    never_accepted_by: dict[NodeId, bool] = {}


class Slot(msgspec.Struct, eq=False):
    """The proposer's state for one key, which exists only while the key has work to do.

    It holds the operations that wait for the next round, those of the current round with their replies, and
    the undecided attempts by ballot counter. It also counts consecutive conflicts, and marks a round that
    replicates a tombstone to all acceptors.
    """

    key: bytes
    waiting: deque[PendingOperation] = msgspec.field(default_factory=deque)
    """The operations that wait for the next round."""
    running: list[tuple[PendingOperation, bytes]] = []
    """The operations in the current round, each with the reply that is due if its value is chosen."""
    undecided_attempts: dict[int, Attempt] = {}
    phase: Phase = IDLE
    proposer: Proposer | None = None
    current_request: Prepare | Accept | None = None
    proposes_tombstone: bool = False
    """Whether the value in phase 2 is a tombstone."""
    skipped_prepare: bool = False
    """Whether the current round started in phase 2, with a cached promise."""
    tombstone_round_wanted: bool = False
    """Whether a round that replicates the key's tombstone is scheduled or running."""
    in_tombstone_round: bool = False
    """Whether the current round replicates a tombstone to all acceptors, before its collection."""
    consecutive_conflicts: int = 0
    retry_interval_ns: int = 0
    resends: int = 0
    resent: tuple[object, Resends] | None = None
    """The last request that has timed out, and when it was sent to whom."""
    deadline_ns: int = NEVER
    """The time to resend the request or to end the backoff; see `Timers`."""

    def lineage(self, mark: int) -> list[int]:
        """Return the ballot counters of our undecided attempts that a register's value includes, newest
        first.

        `mark` is the counter of the ballot in which this node last changed that value.
        """
        found = []
        while mark in self.undecided_attempts:
            found.append(mark)
            mark = self.undecided_attempts[mark].parent
        return found

    def requeue(self) -> None:
        """Move the operations of a failed round to the front of the queue."""
        self.waiting.extendleft(pending for pending, _ in reversed(self.running))
        self.running = []
        self.proposer = None
        self.current_request = None

    def become_idle(self) -> None:
        """Return to the idle phase and cancel the timer."""
        self.phase = IDLE
        self.proposer = None
        self.current_request = None
        self.deadline_ns = -1

    def has_work(self) -> bool:
        """Return True if an operation or a tombstone collection is still waiting for this key."""
        for pending in self.waiting:
            if not pending.abandoned:
                return True
        return self.tombstone_round_wanted or any(not pending.abandoned for pending, _ in self.running)

    def find_violation(self, node: NodeId, counter: int) -> str:
        """Describe a violated invariant, or return "". `counter` is the current ballot counter of `node`."""
        proposer = self.proposer
        under_way = self.phase is PREPARE or self.phase is ACCEPT
        if under_way != (proposer is not None):
            return f"a proposer is missing or unexpected in phase {self.phase.name}"
        if under_way and self.deadline_ns < 0:
            return "a round has no deadline"
        if self.running and self.phase is not ACCEPT:
            return f"operations are running in phase {self.phase.name} instead of ACCEPT"
        if proposer is not None:
            if proposer.ballot[1] != node or proposer.ballot[0] > counter:
                return f"ballot {proposer.ballot} was never issued by this node"
            if proposer.proposed != (self.phase is ACCEPT):
                return "a value must be proposed in phase 2, and only then"
            if proposer.chosen:
                return "a chosen value is still being proposed"
        for pending in self.waiting:
            if (
                pending.reply_by_attempt
                and not pending.abandoned
                and not pending.reply_by_attempt.keys() & self.undecided_attempts.keys()
            ):
                return "an undecided operation cannot be looked up"
        return ""
