"""Two-phase commit (Gray 1978) in which the votes are kept by replicated groups (Gray & Lamport 2006).

The coordinator of the classical protocol alone knows the outcome, and when it dies at the wrong moment all
participants wait for it with their keys locked. Here the outcome follows from the votes, which no single
crash loses: a transaction is committed when every participant has voted yes, and not when one has refused. So
anybody may ask for the votes and see to the rest; several may do so at once, and all find the same.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from comity.protocols.two_phase.messages import Decided, Name, Request, Step
from comity.replica import NEVER

MILLISECOND_NS = 1_000_000
AGAIN_NS = 20 * MILLISECOND_NS
"""A request that nobody could take is sent again after this, and then after twice as long each time."""
MOST_AGAIN_NS = 500 * MILLISECOND_NS
QUIET_NS = 500 * MILLISECOND_NS
"""So often participants are told what they may forget, where they do not hear it with something else."""


class TxnState:
    """One transaction, as far as whoever sees to it knows."""

    __slots__ = (
        "again_ns",
        "committed",
        "in_turn",
        "own",
        "participants",
        "step",
        "told",
        "votes",
        "waits",
    )

    def __init__(self, participants: Sequence[int], *, own: bool, in_turn: bool = False) -> None:
        self.participants = tuple(participants)
        self.in_turn = in_turn
        """Whether they vote one after the other."""
        self.own = own
        """Whether this is its coordinator."""
        self.step = Step.PREPARE if own else Step.ASK
        self.votes: dict[int, bool] = {}
        self.committed: bool | None = None
        """None until that is certain."""
        self.told: set[int] = set()
        """Participants that have done what the step asks for."""
        self.waits: dict[int, int] = {}
        """When those are asked again that could not be reached."""
        self.again_ns = AGAIN_NS

    @property
    def missing(self) -> list[int]:
        """Participants that still have to answer."""
        answered: Iterable[int] = self.votes if self.committed is None else self.told
        return [participant for participant in self.participants if participant not in answered]


class CommitProtocol:
    """The transactions that one node sees to. Its own it numbers; others' it only brings to an end."""

    def __init__(self, node: int, incarnation: int) -> None:
        self.node = node
        self.incarnation = incarnation
        self.affairs: dict[Name, TxnState] = {}
        self.requests: list[Request] = []
        self.decided: list[Decided] = []
        self._number = 0
        self._live: dict[int, None] = {}
        """Numbers of own ones that are not over, the lowest first."""
        self._owed: dict[int, int] = {}
        """By participant, up to which number it was told that all are over."""
        self._owed_ns = NEVER
        self._again_ns = NEVER
        """When somebody is to be asked again, or before."""

    # -- what is to be seen to

    def begin(self, participants: Sequence[int], *, in_turn: bool = False) -> Name:
        """A transaction of this node: have all vote. in_turn: one after the other. Where all who want the
        same keys do that, and in the same order, one of them always gets through."""
        self._number += 1
        self._live[self._number] = None
        name = (self.node, self.incarnation, self._number)
        self._start(name, TxnState(participants, own=True, in_turn=in_turn))
        return name

    def resolve(self, name: Name, participants: Sequence[int], committed: bool | None = None) -> None:
        """A participant has not heard of this one for long: find out what has become of it, unless that is
        known, and have all of them know."""
        if name in self.affairs:
            return
        affair = TxnState(participants, own=False)
        self._start(name, affair)
        if committed is not None:
            self._decide(name, affair, committed)

    def give_up(self, name: Name) -> None:
        """It takes too long: who has not voted yet is to refuse."""
        affair = self.affairs.get(name)
        if affair is not None and affair.committed is None and affair.step is Step.PREPARE:
            affair.step, affair.in_turn = Step.ASK, False
            affair.waits.clear()
            self._ask(name, affair)

    def _start(self, name: Name, affair: TxnState) -> None:
        self.affairs[name] = affair
        self._ask(name, affair)

    # -- what participants answer

    def voted(self, name: Name, participant: int, *, yes: bool) -> None:
        """A vote, which is final."""
        affair = self.affairs.get(name)
        if affair is None or affair.committed is not None or participant in affair.votes:
            return
        affair.votes[participant] = yes
        affair.waits.pop(participant, None)
        if not yes:
            self._decide(name, affair, committed=False)
        elif len(affair.votes) == len(affair.participants):
            self._decide(name, affair, committed=True)
        elif affair.in_turn:
            self._ask(name, affair)

    def knows(self, name: Name, committed: bool) -> None:
        """A participant was told the outcome by somebody else."""
        affair = self.affairs.get(name)
        if affair is not None and affair.committed is None:
            self._decide(name, affair, committed)

    def did(self, now_ns: int, name: Name, participant: int, step: Step) -> None:
        """A participant has done what was decided, or has forgotten it."""
        affair = self.affairs.get(name)
        if affair is None or affair.step is not step:
            return
        affair.told.add(participant)
        affair.waits.pop(participant, None)
        if affair.missing:
            return
        if affair.own or step is Step.FORGET:
            self._end(now_ns, name, affair)
        else:
            affair.step = Step.FORGET
            affair.told.clear()
            self._ask(name, affair)

    def failed(self, now_ns: int, name: Name, participant: int) -> None:
        """A participant could not be reached, or could not do it now."""
        affair = self.affairs.get(name)
        if affair is not None and participant in affair.missing:
            affair.waits[participant] = now_ns + affair.again_ns
            self._again_ns = min(self._again_ns, now_ns + affair.again_ns)
            affair.again_ns = min(2 * affair.again_ns, MOST_AGAIN_NS)

    # -- time

    @property
    def due_ns(self) -> int:
        """When `wake` wants to be called."""
        return min(self._owed_ns, self._again_ns)

    def wake(self, now_ns: int) -> None:
        """Ask again whom it is time for."""
        if now_ns >= self._again_ns:
            for name, affair in self.affairs.items():
                due = [participant for participant, at_ns in affair.waits.items() if at_ns <= now_ns]
                for participant in due:
                    del affair.waits[participant]
                    self.requests.append(self._request(name, affair, participant))
            waits = [min(affair.waits.values()) for affair in self.affairs.values() if affair.waits]
            self._again_ns = min(waits, default=NEVER)
        if now_ns >= self._owed_ns:
            floor = self.floor
            name = (self.node, self.incarnation, floor)
            self._owed = {participant: told for participant, told in self._owed.items() if told < floor}
            for participant in self._owed:
                self._owed[participant] = floor
                self.requests.append(Request(name, participant, Step.FORGET, floor=floor))
            self._owed_ns = now_ns + QUIET_NS if self._owed else NEVER

    # -- inside

    @property
    def floor(self) -> int:
        """All own transactions up to this number are over."""
        return next(iter(self._live), self._number + 1) - 1

    def _request(self, name: Name, affair: TxnState, participant: int) -> Request:
        floor = 0
        if affair.own:
            floor = self._owed[participant] = self.floor
        return Request(name, participant, affair.step, bool(affair.committed), floor)

    def _ask(self, name: Name, affair: TxnState) -> None:
        asked = affair.missing[:1] if affair.in_turn and affair.committed is None else affair.missing
        self.requests += [self._request(name, affair, participant) for participant in asked]

    def _decide(self, name: Name, affair: TxnState, committed: bool) -> None:
        affair.committed, affair.step = committed, Step.DECIDE
        affair.waits.clear()
        self.decided.append(Decided(name, committed))
        self._ask(name, affair)

    def _end(self, now_ns: int, name: Name, affair: TxnState) -> None:
        del self.affairs[name]
        if affair.own:
            del self._live[name[2]]
            self._owed_ns = min(self._owed_ns, now_ns + QUIET_NS)

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        for name, affair in self.affairs.items():
            yes = [participant for participant, vote in affair.votes.items() if vote]
            if affair.committed and affair.votes and not all(affair.votes.values()):
                return f"transaction {name} is committed by {yes}, and not by all of {affair.participants}"
            if affair.own and name[2] <= self.floor:
                return f"transaction {name} is not over, and participants may forget it"
        return ""
