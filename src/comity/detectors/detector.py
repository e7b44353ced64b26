"""The interface of a failure detector: one node's estimate of which members are alive.

A detector is a deterministic state machine without I/O. Pass it events (`receive`, `on_contact`, `on_timer`),
then call `drain` for its messages and status changes. Such detectors are unreliable (Chandra & Toueg 1996):
they may suspect live nodes and are slow to suspect dead ones. Decisions based on them must stay safe when
they are wrong.
"""

import abc
import enum
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NoReturn

import msgspec

from comity.replica import NEVER, InvariantBroken, NodeId, Send


class Status(enum.IntEnum):
    """A member's presumed status. Within one incarnation, a higher value overrides a lower one.

    Testing its truth raises `TypeError`, because the number of a live member is 0.
    """

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2

    def __bool__(self) -> NoReturn:
        raise TypeError("a status is neither true nor false: use is_alive(node), or `status is Status.ALIVE`")


class Transition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A change of a member's status, at a given incarnation."""

    node: NodeId
    status: Status
    incarnation: int


class DetectorOutput(msgspec.Struct, frozen=True):
    """A detector's output: messages that can be sent at once, and status changes in order."""

    send: list[Send]
    transitions: list[Transition]


def _no_log(event: str, **fields: object) -> None:
    """Discard a log event."""


class Detector(abc.ABC):
    """One node's failure detector for all other members.

    `node` is the local node, which always counts as alive. `note` logs an event with its fields. Call
    `on_timer` by `deadline_ns`: an early call is harmless, and a late one delays detection.
    """

    deadline_ns: int = NEVER

    def __init__(self, node: NodeId, note: Callable[..., None] = _no_log) -> None:
        self.node = node
        self.log_event = note
        self.dropped = 0
        """The number of messages that were ignored as invalid."""
        self._outgoing: list[Send] = []
        self._transitions: list[Transition] = []

    # -- lifecycle

    @abc.abstractmethod
    def start(self, now_ns: int) -> None:
        """Start the detector, with every member alive. Call this once, before any other method."""

    @abc.abstractmethod
    def on_timer(self, now_ns: int) -> None:
        """Queue the messages and process the timeouts that are due."""

    def drain(self, now_ns: int) -> DetectorOutput:
        """Return and clear the pending output."""
        taken = DetectorOutput(self._outgoing, self._transitions)
        self._outgoing, self._transitions = [], []
        return taken

    @property
    def has_output(self) -> bool:
        """Whether `drain` has anything to return."""
        return bool(self._outgoing or self._transitions)

    # -- evidence

    @abc.abstractmethod
    def receive(self, now_ns: int, sender: NodeId, message: Any) -> None:
        """Process a detector message. Invalid messages are counted and dropped, and never raise."""

    @abc.abstractmethod
    def on_contact(self, now_ns: int, node: NodeId) -> None:
        """Record other traffic from a node as evidence that it is alive. Unknown nodes are ignored."""

    # -- members

    @abc.abstractmethod
    def add_member(self, now_ns: int, node: NodeId) -> None:
        """Add a member as alive. Raises `ValueError` beyond `max_members`."""

    @abc.abstractmethod
    def remove(self, now_ns: int, node: NodeId) -> None:
        """Remove a member and forget its state."""

    def set_members(self, now_ns: int, nodes: Iterable[NodeId]) -> None:
        """Add and remove members so that they are exactly `nodes` and the local node."""
        wanted = sorted({*nodes} - {self.node})
        for node in self.members:
            if node not in wanted:
                self.remove(now_ns, node)
        for node in wanted:
            if node not in self.members:
                self.add_member(now_ns, node)

    @property
    @abc.abstractmethod
    def members(self) -> tuple[NodeId, ...]:
        """The other members, including dead ones, sorted."""

    # -- queries

    @abc.abstractmethod
    def state(self, node: NodeId) -> Status:
        """Return a node's status as of the last event. An unknown node is DEAD."""

    @abc.abstractmethod
    def level(self, now_ns: int, node: NodeId) -> float:
        """Return a node's suspicion level: below 1 is alive, from 1 suspect, and from 2 dead.

        The level never falls while the node stays silent (accrual, Hayashibara 2004).
        """

    def suspects(self, now_ns: int) -> tuple[NodeId, ...]:
        """Return the members that are suspect or dead, sorted."""
        return tuple(node for node in self.members if self.level(now_ns, node) >= 1)

    @abc.abstractmethod
    def check(self) -> None:
        """Raise `InvariantBroken` if the detector's state is inconsistent."""

    @abc.abstractmethod
    def status(self) -> Mapping[str, Any]:
        """Return a JSON-compatible summary for status output."""

    # -- shared

    def drop(self, why: str, sender: NodeId) -> None:
        """Count and log an ignored message."""
        self.dropped += 1
        self.log_event("dropped", why=why, sender=sender)

    def _report_transition(self, node: NodeId, status: Status, incarnation: int) -> None:
        self._transitions.append(Transition(node, status, incarnation))
        self.log_event(status.name.lower(), node=node, incarnation=incarnation)

    def _invariant_error(self, what: str) -> InvariantBroken:
        return InvariantBroken(f"detector of node {self.node}: {what}")
