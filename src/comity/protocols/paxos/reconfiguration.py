"""Migration of registers into a new view (CASPaxos, section 2.3).

While a view has `outgoing` nodes, a quorum needs a majority of both `nodes` and `outgoing`. Each replica gets
all its registers chosen by such a joint quorum, by reading them and rewriting them if necessary. After that
the outgoing nodes are no longer needed.
"""

from __future__ import annotations

from comity.protocols.paxos.common import SETTLED, WIPING, Common, encode
from comity.protocols.paxos.messages import Survey, Surveyed
from comity.protocols.paxos.outbox import Outbox
from comity.protocols.paxos.timers import Timed
from comity.replica import NodeId
from comity.replica.registers import CLIENT

WIPED_AT_ONCE = 4096


class Wiper(Timed):
    """The timer for deleting the next batch of registers from an earlier membership."""

    __slots__ = ()


class Move(Timed):
    """The progress of migrating this replica's registers into the current view."""

    __slots__ = ("heard", "inflight", "position", "survey", "walked")

    def __init__(self, survey: Survey) -> None:
        super().__init__()
        self.survey = survey
        """The request that asks each replica to confirm the view."""
        self.heard: dict[NodeId, bool] = {}
        """The replicas that have confirmed the view."""
        self.position: tuple[int, bytes] = (0, b"")
        """The (hash, key) scan position of the last key started."""
        self.inflight: dict[bytes, int] = {}
        """The keys being migrated, with the sizes of their cells."""
        self.walked = False
        """Whether the scan has reached the last key."""


class Reconfigurer:
    """Carries out a replica's part of a view change: wiping stale registers and migrating current ones."""

    def __init__(self, common: Common, mail: Outbox) -> None:
        self.common = common
        self.options = common.options
        self.disk = common.disk
        self.electorate = common.electorate
        self.mail = mail
        self.settled = common.number(SETTLED)
        """The highest epoch into which all registers of this replica have moved."""
        self.moved = 0
        """The number of keys migrated since this process started."""
        self.move: Move | None = None
        self.wiper = Wiper()

    # -- joining

    def enter(self) -> None:
        """Mark this replica for wiping as it joins the group.

        Registers from an earlier membership could bring back keys whose tombstones have since been erased.
        """
        self.electorate.wiping = self.electorate.view.epoch
        self.disk.put(WIPING, encode(self.electorate.wiping))

    def wipe(self, now_ns: int) -> bool:
        """Delete a bounded batch of old registers. Return True once all are gone."""
        names: list[bytes] = []
        for _, name, _ in self.disk.cells.walk():
            if len(names) == WIPED_AT_ONCE or (names and self.disk.cells.full):
                self.common.timers.arm(self.wiper, now_ns + 1)
                break
            if name[:1] == CLIENT:
                names.append(name)
        else:
            self.electorate.wiping = 0
            self.disk.put(WIPING, encode(0))
        for name in names:
            self.disk.put(name, None)
        return not self.electorate.wiping

    # -- migration

    def begin(self, now_ns: int) -> None:
        """Start the migration with a survey of the view, or settle at once if there are no outgoing nodes."""
        if not self.electorate.view.outgoing:
            self.settle()
        elif self.move is None:
            self.move = Move(Survey(self.common.counter.draw()))
            self.common.timers.arm(self.move, now_ns + self.common.pace.patience_ns())
            self.mail.ask_everyone(self.move.survey)

    def next_keys(self, move: Move) -> list[bytes]:
        """Return the next keys to migrate, and mark them as in flight."""
        options = self.options
        if not self.may_take_up(move):
            return []
        keys: dict[bytes, int] = {}
        window = options.move_window - len(move.inflight)
        room = options.move_bytes - sum(move.inflight.values())
        move.walked = True
        for position, name, cell in self.disk.cells.walk(move.position[0]):
            if (position, name) <= move.position:
                continue
            if len(keys) == window or room <= 0:
                move.walked = False
                break
            move.position = (position, name)
            if name[:1] == CLIENT:
                keys[name[1:]] = len(cell)
                room -= len(cell)
        move.inflight.update(keys)
        return list(keys)

    def may_take_up(self, move: Move) -> bool:
        """Return True if keys remain and at least half of the migration window is free."""
        return (
            not move.walked
            and len(move.inflight) * 2 <= self.options.move_window
            and sum(move.inflight.values()) * 2 <= self.options.move_bytes
        )

    def key_moved(self, key: bytes) -> None:
        """Record that the value of `key` is chosen by a quorum of the current view."""
        if self.move is not None and self.move.inflight.pop(key, None) is not None:
            self.moved += 1

    def has_moved(self, move: Move) -> bool:
        """Return True if all keys are migrated and a quorum has confirmed the view.

        The previous view can then choose nothing more, and our floor covers the tombstones that it erased.
        """
        return move.walked and not move.inflight and self.electorate.has_quorum(move.heard)

    def settle(self) -> None:
        """Record durably that this replica no longer needs the previous view."""
        if self.move is not None:
            self.move.due_ns = -1
            self.move = None
        self.settled = self.electorate.view.epoch
        self.disk.put(SETTLED, encode(self.settled))
        self.common.report.remember("settled", self.settled)

    def on_surveyed(self, now_ns: int, sender: NodeId, item: Surveyed) -> None:
        """Record that `sender` has adopted the current view."""
        if self.move is not None and self.move.survey.number == item.number:
            self.move.heard[sender] = True

    def ask_again(self, now_ns: int, move: Move) -> None:
        """Resend the survey to the replicas that have not replied, until a quorum has."""
        if move is self.move and not self.electorate.has_quorum(move.heard):
            self.mail.ask(self.electorate.without(move.heard), move.survey)
            self.common.timers.arm(move, now_ns + self.options.retry_max_ns)

    def flaw(self) -> str:
        """Describe a violated invariant of the migration state, or return ""."""
        epoch = self.electorate.view.epoch
        if self.settled > epoch:
            return f"settled in {self.settled}, a later view than its own"
        if self.move is not None and self.settled == epoch:
            return "a migration is running in a settled view"
        return ""
