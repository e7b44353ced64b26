"""Carrying the registers over into the view in force (CASPaxos, section 2.3).

While a view has `outgoing` nodes every quorum is a majority of `nodes` and one of `outgoing`. Each replica
sees to it that every register it holds is chosen in such a joint quorum, by a read that becomes an identity
change where it has to; then the old nodes are needed no more.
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
    """Registers of an earlier membership are to be removed."""

    __slots__ = ()


class Move(Timed):
    """The move of this replica's registers into the view in force."""

    __slots__ = ("heard", "inflight", "position", "survey", "walked")

    def __init__(self, survey: Survey) -> None:
        super().__init__()
        self.survey = survey
        """Asks who is in the view."""
        self.heard: dict[NodeId, bool] = {}
        """Replicas that have answered it."""
        self.position: tuple[int, bytes] = (0, b"")
        """The last key taken up."""
        self.inflight: dict[bytes, int] = {}
        """Keys taken up and not known to be moved, with the bytes of their cells."""
        self.walked = False
        """Whether all keys were taken up."""


class Reconfigurer:
    """What the registers of this replica still have to do in the view in force."""

    def __init__(self, common: Common, mail: Outbox) -> None:
        self.common = common
        self.options = common.options
        self.disk = common.disk
        self.electorate = common.electorate
        self.mail = mail
        self.settled = common.number(SETTLED)
        """The highest epoch into which all registers of this replica have moved."""
        self.moved = 0
        """Keys moved in this life."""
        self.move: Move | None = None
        self.wiper = Wiper()

    # -- coming in anew

    def enter(self) -> None:
        """Come in anew. What this replica may hold from an earlier membership is of no use, and harmful: keys
        removed since are in it, and nobody else remembers that they were removed."""
        self.electorate.wiping = self.electorate.view.epoch
        self.disk.put(WIPING, encode(self.electorate.wiping))

    def wipe(self, now_ns: int) -> bool:
        """Remove registers of an earlier membership, a bounded number at once. Whether all are gone."""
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

    # -- moving

    def begin(self, now_ns: int) -> None:
        """Ask who is in the view; at once settled where nothing moves."""
        if not self.electorate.view.outgoing:
            self.settle()
        elif self.move is None:
            self.move = Move(Survey(self.common.counter.draw()))
            self.common.timers.arm(self.move, now_ns + self.common.pace.patience_ns())
            self.mail.ask_everyone(self.move.survey)

    def next_keys(self, move: Move) -> list[bytes]:
        """The next keys to be moved, where there are more and half of the window is free."""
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
        """Whether there are more keys, and half of the window is free."""
        return (
            not move.walked
            and len(move.inflight) * 2 <= self.options.move_window
            and sum(move.inflight.values()) * 2 <= self.options.move_bytes
        )

    def key_moved(self, key: bytes) -> None:
        """It is chosen in a quorum of the view in force."""
        if self.move is not None and self.move.inflight.pop(key, None) is not None:
            self.moved += 1

    def has_moved(self, move: Move) -> bool:
        """All keys held when the view came are moved, and a quorum has adopted it: the view before can
        choose nothing any more, and what was removed in it is below this replica's floor."""
        return move.walked and not move.inflight and self.electorate.has_quorum(move.heard)

    def settle(self) -> None:
        """Nothing of the view before is needed by this replica."""
        if self.move is not None:
            self.move.due_ns = -1
            self.move = None
        self.settled = self.electorate.view.epoch
        self.disk.put(SETTLED, encode(self.settled))
        self.common.report.remember("settled", self.settled)

    def on_surveyed(self, now_ns: int, sender: NodeId, item: Surveyed) -> None:
        """A replica is in the view in force."""
        if self.move is not None and self.move.survey.number == item.number:
            self.move.heard[sender] = True

    def ask_again(self, now_ns: int, move: Move) -> None:
        """Ask again who has not answered."""
        if move is self.move and not self.electorate.has_quorum(move.heard):
            self.mail.ask(self.electorate.without(move.heard), move.survey)
            self.common.timers.arm(move, now_ns + self.options.retry_max_ns)

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        epoch = self.electorate.view.epoch
        if self.settled > epoch:
            return f"settled in {self.settled}, a later view than its own"
        if self.move is not None and self.settled == epoch:
            return "keys move into a view that is settled"
        return ""
