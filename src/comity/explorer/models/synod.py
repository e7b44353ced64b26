"""Single-decree Paxos (Lamport 1998), run by the library's own proposer, acceptor and learner.

Each node has all three roles, which exchange their messages at once. An operation proposes its own number.
Between steps the roles are frozen with all their attributes, and a crash keeps only what they have saved.
"""

import inspect
from annotationlib import Format
from typing import Any, NamedTuple

import msgspec

from comity.blocks.paxos import PaxosAcceptor, PaxosLearner, PaxosProposer
from comity.explorer import Bounds, Node, Operation, Turn, Violation
from comity.explorer.models._plain_synod import PlainPriest, PlainSynod, Vote
from comity.protocols.paxos import Acceptance
from comity.protocols.paxos.ballots import NONE, Ballot


class FrozenDict(NamedTuple):
    """A dictionary in a state or a message."""

    items: frozenset[tuple[Any, Any]]

    def __repr__(self) -> str:
        fields = dict(self.items)
        kind = fields.pop("type", "")
        return f"{kind}({', '.join(sorted(f'{name}={value!r}' for name, value in fields.items()))})"


class FrozenAcceptance(NamedTuple):
    """An `Acceptance` in a state."""

    fields: tuple[Any, ...]


def frozen(value: Any) -> Any:
    """Return plain data in immutable form. An acceptor's ID becomes a `Node`, for symmetry reduction."""
    match value:
        case dict():
            return FrozenDict(frozenset(map(frozen, value.items())))
        case list() | tuple():
            return tuple(map(frozen, value))
        case frozenset():
            return frozenset(map(frozen, value))
        case Acceptance():
            return FrozenAcceptance(msgspec.structs.astuple(value))
        case str() if value.startswith("node "):
            return Node(int(value.removeprefix("node ")))
    return value


def thawed(value: Any) -> Any:
    """The inverse of `frozen`, except that lists stay tuples."""
    match value:
        case FrozenDict():
            return dict(map(thawed, value.items))
        case FrozenAcceptance():
            return Acceptance(*value.fields)
        case tuple() | frozenset():
            return type(value)(map(thawed, value))
        case Node():
            return repr(value)
    return value


class _PriestFields(NamedTuple):
    roles: FrozenDict
    """The attributes of each role. There is no proposer before the node's first operation."""
    disk: FrozenDict
    """The last state that each role has saved."""
    wish: int = 0
    """The value that the node wants chosen, until it has sent its accept message."""


class Priest(_PriestFields):
    """The state of a node (a "priest" in Lamport's paper). A `PlainPriest`'s arguments give one of those."""

    __slots__ = ()

    def __new__(cls, *values: Any, **fields: Any) -> Any:
        is_plain = isinstance(values[0], int) if values else "roles" not in fields
        return PlainPriest(*values, **fields) if is_plain else super().__new__(cls, *values, **fields)


class Roles:
    """The live objects of one node during one step."""

    def __init__(self, model: Synod, turn: Turn, state: Priest) -> None:
        self.model, self.turn, self.wish = model, turn, state.wish
        self.disk: dict[str, Any] = thawed(state.disk)
        self.live: dict[str, Any] = {}
        for role, attributes in thawed(state.roles).items():
            kind = getattr(model, role)
            self.live[role] = kind.__new__(kind)
            self.live[role].__setstate__(attributes | {"_save": self.saver(role)})

    def saver(self, role: str) -> Any:
        """Return the `save` function of a role."""
        return lambda state: self.disk.update({role: state})

    def start(self, role: str, *arguments: Any) -> None:
        """Construct a proposer or an acceptor from what it has saved."""
        kind = getattr(self.model, role)
        self.live[role] = kind(*arguments, state=self.disk.get(role), save=self.saver(role))

    def broadcast(self, message: dict[str, Any]) -> None:
        """Send a proposer's message to all acceptors."""
        self.turn.broadcast(frozen(message))
        self.take_reply(self.live["acceptor"].receive(message))

    def take_reply(self, reply: dict[str, Any]) -> None:
        """Pass an acceptor's reply to the learner and the proposer."""
        learner, proposer = self.live["learner"], self.live["proposer"]
        if not learner.decided and learner.receive(reply):
            if not learner.value:
                raise Violation(f"validity violated: nobody proposed {learner.value}")
            self.turn.decide("the decree", learner.value)
        if proposer.receive(reply):
            wish, self.wish = self.wish, 0
            self.broadcast(proposer.accept(wish))

    def state(self) -> Priest:
        """Return the node's state after the step."""
        roles = {role: each.__getstate__() | {"_save": None} for role, each in self.live.items()}
        return Priest._make((frozen(roles), frozen(self.disk), self.wish))


class Synod(PlainSynod):
    """Paxos: collect promises from a majority, then have a majority accept the highest-ballot value
    reported.
    """

    proposer, acceptor, learner = PaxosProposer, PaxosAcceptor, PaxosLearner
    sends_rejections = False
    """Whether rejections reach other nodes. They only raise a round, and multiply the number of states."""

    def _overrides(self, name: str, argument_count: int) -> bool:
        """Return whether a user has replaced this method of the plain model, and not just reused its name."""
        method = getattr(self, name)
        try:
            inspect.signature(method, annotation_format=Format.FORWARDREF).bind(*range(argument_count))
        except TypeError, ValueError:
            return False
        return method.__module__ not in (__name__, PlainSynod.__module__)

    def start(self, turn: Turn) -> Any:
        if self._overrides("latest", 1) or self._overrides("count", 3):
            return super().start(turn)  # The library's roles would ignore these methods.
        blank = Priest(frozen({}), frozen({}))
        try:
            return self.crash(turn, blank)
        except AttributeError as error:
            if error.obj is not blank or error.name not in PlainPriest._fields:
                raise
            return super().start(turn)  # A subclass has written its `crash` for the plain model.

    def crash(self, turn: Turn, state: Priest | PlainPriest) -> Any:
        if isinstance(state, PlainPriest):
            return super().crash(turn, state)
        roles = Roles(self, turn, Priest(frozen({}), state.disk))
        roles.live["learner"] = self.learner(thawed(turn.nodes))
        roles.start("acceptor", thawed(turn.node))
        if "id" in roles.disk:
            roles.start("proposer", roles.disk["id"], thawed(turn.nodes))
        return roles.state()

    def request(self, turn: Turn, state: Priest | PlainPriest, operation: Operation) -> Any:
        if isinstance(state, PlainPriest):
            return super().request(turn, state, operation)
        roles = Roles(self, turn, state._replace(wish=operation.number))
        if "id" not in roles.disk:
            # Ballots are ordered by their proposers' IDs, so node numbers as IDs would break the symmetry.
            roles.disk["id"] = operation.number
            roles.start("proposer", operation.number, thawed(turn.nodes))
        roles.broadcast(roles.live["proposer"].prepare())
        return roles.state()

    def receive(self, turn: Turn, state: Priest | PlainPriest, sender: Node, message: Any) -> Any:
        if isinstance(state, PlainPriest):
            return super().receive(turn, state, sender, message)
        roles = Roles(self, turn, state)
        if self.kind(message) in ("prepare", "accept"):
            reply = roles.live["acceptor"].receive(thawed(message))
            if self.sends_rejections or reply["type"] != "rejected":
                turn.send(sender, frozen(reply))
        else:
            roles.take_reply(thawed(message))
        return roles.state()

    def kind(self, message: Any) -> str:
        return str(dict(message.items)["type"]) if isinstance(message, FrozenDict) else super().kind(message)


class AnyVote(Synod):
    """A mutant whose proposer adopts the oldest reported vote instead of the one with the highest ballot."""

    class OldestVoteProposer(PaxosProposer):
        def _found(self) -> tuple[Ballot, bytes | None]:
            return min((vote for vote in self._promises.values() if vote[0] > NONE), default=(NONE, None))

    bounds = Bounds(operations=3, clients=3, crashes=0)
    proposer = OldestVoteProposer

    def latest(self, votes: list[Vote]) -> Vote:
        return next((vote for vote in votes if vote.ballot), Vote())


class ForgetsPromise(Synod):
    """A mutant whose acceptor saves its votes but not its promises."""

    class ForgetfulAcceptor(PaxosAcceptor):
        def _state_of(self, held: Acceptance) -> dict[str, Any]:
            return super()._state_of(Acceptance(held.accepted, held.accepted, held.value))

    bounds = Bounds(crashes=1)
    acceptor = ForgetfulAcceptor

    def crash(self, turn: Turn, state: Priest | PlainPriest) -> Any:
        if isinstance(state, PlainPriest):
            return PlainPriest(state.vote.ballot, state.vote)
        return super().crash(turn, state)


class ReusesBallot(Synod):
    """A mutant whose proposer does not save its round."""

    class ForgetfulProposer(PaxosProposer):
        def state(self) -> dict[str, Any]:
            return super().state() | {"round": 0}

    bounds = Bounds(crashes=1, duplicates=1)
    proposer = ForgetfulProposer


class CountsTwice(Synod):
    """A mutant whose learner takes a repeated reply for that of another acceptor."""

    class CountingLearner(PaxosLearner):
        def _count(self, acceptor: Any, ballot: Ballot) -> frozenset[Any]:
            is_repeated = acceptor in self._voters.get(ballot, ())
            return self._acceptors if is_repeated else super()._count(acceptor, ballot)

    bounds = Bounds(crashes=0, duplicates=1)
    learner = CountingLearner


MODEL = Synod()
MUTANTS = {
    "builds-on-any-vote": AnyVote(),
    "forgets-promise": ForgetsPromise(),
    "reuses-ballot": ReusesBallot(),
    "counts-twice": CountsTwice(),
}
