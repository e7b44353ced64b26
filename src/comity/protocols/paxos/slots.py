"""A proposer's per-key state: waiting operations, the current ballot, and undecided attempts."""

from __future__ import annotations

import enum
from collections import deque

from comity.protocols.paxos.messages import Accept, Prepare
from comity.protocols.paxos.proposer import Proposer
from comity.protocols.paxos.timers import Timed
from comity.replica import KeyOperation, NodeId, RequestId


class Phase(enum.IntEnum):
    """The phase of a key's current round."""

    IDLE = 0
    PREPARE = 1
    ACCEPT = 2
    BACKOFF = 3


class PendingOperation:
    """A pending client operation or, if `operation` is None, the migration of a key into a new view.

    `reply_by_attempt` maps the ballot counter of each undecided attempt to the reply that is due if that
    attempt took effect. `epoch` is the view epoch of the last attempt.
    """

    __slots__ = ("abandoned", "epoch", "operation", "reply_by_attempt", "request")

    def __init__(self, request: RequestId, operation: KeyOperation | None) -> None:
        self.request = request
        self.operation = operation
        self.reply_by_attempt: dict[int, bytes] = {}
        self.epoch = 0
        self.abandoned = False
        """Whether the operation was given up, so that later rounds skip it."""


class Attempt:
    """A write that this node proposed and does not know to be chosen.

    `parent` is the ballot counter of this node's last change in the value that it built on, or 0. The attempt
    also tracks the acceptors that never accepted it and never will.
    """

    __slots__ = ("never_accepted_by", "parent")

    def __init__(self, parent: int) -> None:
        self.parent = parent
        self.never_accepted_by: dict[NodeId, bool] = {}


class Slot(Timed):
    """The proposer's state for one key, which exists only while the key has work to do.

    It holds the operations that wait for the next round, those of the current round with their replies, and
    the undecided attempts by ballot counter. It also counts consecutive conflicts, and marks a round that
    replicates a tombstone to all acceptors.
    """

    __slots__ = (
        "consecutive_conflicts",
        "current_request",
        "in_tombstone_round",
        "key",
        "phase",
        "proposer",
        "proposes_tombstone",
        "resends",
        "retry_interval_ns",
        "running",
        "skipped_prepare",
        "tombstone_round_wanted",
        "undecided_attempts",
        "waiting",
    )

    def __init__(self, key: bytes) -> None:
        super().__init__()
        self.key = key
        self.waiting: deque[PendingOperation] = deque()
        """The operations that wait for the next round."""
        self.running: list[tuple[PendingOperation, bytes]] = []
        """The operations in the current round, each with the reply that is due if its value is chosen."""
        self.undecided_attempts: dict[int, Attempt] = {}
        self.phase = Phase.IDLE
        self.proposer: Proposer | None = None
        self.current_request: Prepare | Accept | None = None
        self.proposes_tombstone = False
        """Whether the value in phase 2 is a tombstone."""
        self.skipped_prepare = False
        """Whether the current round started in phase 2, with a cached promise."""
        self.tombstone_round_wanted = False
        """Whether a round that replicates the key's tombstone is scheduled or running."""
        self.in_tombstone_round = False
        """Whether the current round replicates a tombstone to all acceptors, before its collection."""
        self.consecutive_conflicts = 0
        self.retry_interval_ns = 0
        self.resends = 0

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
        self.phase = Phase.IDLE
        self.proposer = None
        self.current_request = None
        self.deadline_ns = -1

    def has_work(self) -> bool:
        """Return True if an operation or a tombstone collection is still waiting for this key."""
        return (
            self.tombstone_round_wanted
            or any(not pending.abandoned for pending in self.waiting)
            or any(not pending.abandoned for pending, _ in self.running)
        )

    def find_violation(self, node: NodeId, counter: int) -> str:
        """Describe a violated invariant, or return "". `counter` is the current ballot counter of `node`."""
        proposer = self.proposer
        under_way = self.phase is Phase.PREPARE or self.phase is Phase.ACCEPT
        if under_way != (proposer is not None):
            return f"phase {self.phase.name} and a proposer do not agree"
        if under_way and self.deadline_ns < 0:
            return "a round has no deadline"
        if self.running and self.phase is not Phase.ACCEPT:
            return f"operations run in phase {self.phase.name}"
        if proposer is not None:
            if proposer.ballot[1] != node or proposer.ballot[0] > counter:
                return f"ballot {proposer.ballot} was never issued by this node"
            if proposer.proposed != (self.phase is Phase.ACCEPT):
                return "a value is proposed outside phase 2, or none in it"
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
