"""The query and store phases of coordinated operations, and their retransmission timers."""

from collections import deque
from collections.abc import Iterator

import msgspec

from comity.protocols.quorum.options import QuorumOptions
from comity.protocols.quorum.versions import Copy
from comity.replica import NEVER, KeyOperation, NodeId, RequestId
from comity.replica.registers import Report
from comity.replica.resends import Resends

BYTES_PER_EXTRA_TIMEOUT = 4 << 20
"""A store phase waits one more `retry_ns` before retransmitting for each multiple of this size in the value
being stored.
"""


class RequiredQuorum(msgspec.Struct):
    """The quorum that a phase needs from one membership."""

    nodes: tuple[NodeId, ...]
    """The key's replicas in this membership."""
    need: int
    """Number of responses required."""

    def without(self, skipped: tuple[NodeId, ...]) -> RequiredQuorum:
        """Return the quorum among the other replicas, or this one if there are none."""
        nodes = tuple(node for node in self.nodes if node not in skipped)
        return RequiredQuorum(nodes, min(self.need, len(nodes))) if nodes else self


class Phase(msgspec.Struct):
    """One round trip of an operation: a query or a store, sent to all replicas of the key."""

    number: int
    """ID that matches responses to this phase."""
    parts: list[RequiredQuorum]
    """The quorum needed from each membership: one, or two during a membership change."""
    store: bytes | None = None
    """The encoded copy to store, or None in a query phase."""
    values: bool = False
    """Whether a query needs the values as well as the tags."""
    answers: dict[NodeId, Copy | None] = {}
    """Responses by replica, so that duplicates count once: a copy for a query, None for a store."""
    fallbacks: dict[NodeId, NodeId] = {}
    """Sloppy quorums: fallback node -> the replica that it substitutes for."""
    timeouts: int = 0
    """Number of retry intervals that have passed since the last transmission."""
    resends: Resends | None = None
    """Set at the first timeout."""
    blanks: tuple[NodeId, ...] = ()
    """Sloppy quorums: the fallback nodes that have answered a query without knowing the key."""
    optional_parts: int = 0
    """How many of the first `parts` are given up at the first timeout."""

    def members(self) -> list[NodeId]:
        """Return the key's replicas in all memberships, without duplicates."""
        if len(self.parts) == 1:
            return [*self.parts[0].nodes]
        return list(dict.fromkeys(node for part in self.parts for node in part.nodes))

    def replica_for(self, node: NodeId) -> NodeId:
        """Return the replica that a response from `node` counts for: itself, the one it substitutes for, or
        0.
        """
        for part in self.parts:
            if node in part.nodes:
                return node
        return self.fallbacks.get(node, 0)

    def complete(self) -> bool:
        """Return True if a quorum of each membership has responded."""
        answers = self.answers
        for part in self.parts:
            if len(answers) < part.need:
                return False
            count = 0
            for node in part.nodes:
                if node in answers:
                    count += 1
            if count < part.need:
                return False
        return True

    def replicas_with(self, copy: Copy) -> list[NodeId]:
        """Return the replicas that responded with exactly `copy`."""
        return [
            node for node, held in self.answers.items() if held is not None and held.entries == copy.entries
        ]

    def progress(self) -> str:
        """Describe how many responses have arrived, for timeout messages."""
        what = "answers" if self.store is None else "acknowledgements"
        return ", ".join(
            f"{sum(node in self.answers for node in part.nodes)} of {part.need} {what} from replicas "
            f"{' '.join(map(str, part.nodes))}"
            for part in self.parts
        )


NOT_STARTED = Phase(0, [])
"""The placeholder phase of an operation whose first phase has not begun."""


class PendingOperation(msgspec.Struct):
    """A client operation that this node is coordinating."""

    request: RequestId
    operation: KeyOperation
    token: int
    """The highest hybrid timestamp that the client's session has seen."""
    begun_ns: int
    phase: Phase
    removes: bool = False
    """Whether this is a write that depends on the old value, allowed only because it deletes."""
    value: bytes | None = None
    """The value to write, or None for a tombstone."""
    answer: bytes = b""
    """The reply to send when the last phase completes."""
    writing: bool = False
    """Whether the write has been sent to replicas, and so may take effect even after a timeout."""
    context: bytes = b""
    """With siblings: the session's context for the key, once the operation has succeeded."""
    siblings: tuple[bytes | None, ...] = ()
    """With siblings: the values that a read has found."""


class Phases:
    """The operations being coordinated, indexed by request and by current phase."""

    def __init__(self, options: QuorumOptions, report: Report) -> None:
        self.options = options
        self.report = report
        self.pending: dict[RequestId, PendingOperation] = {}
        self.by_number: dict[int, PendingOperation] = {}
        """The operations in `pending`, by the number of their current phase."""
        self.resends: deque[tuple[int, int]] = deque()
        """Retransmission timers as (deadline, phase number), earliest first. Stale entries are skipped
        lazily.
        """

    def begin(self, now_ns: int, pending: PendingOperation, phase: Phase) -> None:
        """Move an operation to a new phase and start its retransmission timer."""
        self.by_number.pop(pending.phase.number, None)
        pending.phase = phase
        self.by_number[phase.number] = self.pending[pending.request] = pending
        self.resends.append((now_ns + self.options.retry_ns, phase.number))

    def end(self, pending: PendingOperation) -> None:
        """Stop tracking an operation, so that later responses to its phase no longer count."""
        self.by_number.pop(pending.phase.number, None)
        self.pending.pop(pending.request, None)

    def overdue(self, now_ns: int) -> Iterator[PendingOperation]:
        """Yield the operations whose phase needs retransmitting. Large copies get a longer timeout.

        An operation older than half of `tombstone_grace_ns` is no longer retransmitted.
        """
        while self.resends and self.resends[0][0] <= now_ns:
            _, number = self.resends.popleft()
            pending = self.by_number.get(number)
            if pending is None:
                continue
            if now_ns - pending.begun_ns > self.options.tombstone_grace_ns // 2:
                # A store this late could resurrect a key whose tombstone has been collected.
                self.report.count("too_old")
                continue
            self.resends.append((now_ns + self.options.retry_ns, number))
            phase = pending.phase
            phase.timeouts += 1
            if phase.timeouts > len(phase.store or b"") // BYTES_PER_EXTRA_TIMEOUT:
                phase.timeouts = 0
                yield pending

    @property
    def deadline_ns(self) -> int:
        """The earliest retransmission deadline, or `NEVER`."""
        resends = self.resends
        while resends and resends[0][1] not in self.by_number:
            resends.popleft()
        return resends[0][0] if resends else NEVER

    def find_violation(self) -> str:
        """Describe a violated invariant, or return "" if all hold."""
        if len(self.by_number) != len(self.pending):
            return f"there are {len(self.by_number)} phases for {len(self.pending)} pending operations"
        for number, pending in self.by_number.items():
            phase = pending.phase
            if phase.number != number:
                return f"phase {number} is not the current phase of its operation"
            if phase.complete():
                return f"phase {number} has its quorum, but is still pending"
            if not phase.parts or any(not 0 < part.need <= len(part.nodes) for part in phase.parts):
                return f"phase {number} waits for an impossible quorum"
            break  # All phases are built the same way, so checking the oldest keeps this cheap.
        return ""
