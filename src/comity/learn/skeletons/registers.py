"""skeleton: registers that are all stored on one home node, the first node of the view.

An operation fetches its key from the home node. A write then sends back a copy with a higher tag. The
protocol is linearizable under all faults, but it does not replicate, so it is unavailable while the home node
is down. To add majority quorums, see `comity manual verifying/writing-a-protocol`.
"""

from typing import Any

import msgspec

from comity import replica
from comity.replica import Answered, KeyOperation, Send, Unknown, View
from comity.replica.registers.core import RegisterCore
from comity.replica.registers.durability import CLIENT
from comity.replica.sim_profiles import DiagramStyle, SimProfile
from comity.simulator.mutants import Mutant, plans

RETRY_NS = 50_000_000


class Options(msgspec.Struct, frozen=True):
    """Each field needs a default and becomes an OPTION of KEYSPACE CREATE."""


class Copy(msgspec.Struct, frozen=True):
    """A register's value, with the tag that orders it among the writes."""

    tag: tuple[int, int, int] = (0, 0, 0)
    """(counter, life, request): unique for each write."""
    value: bytes | None = None


class Ask(msgspec.Struct, frozen=True, tag=True):
    """A request to the home node: fetch `key`, or write `store` to it if that is set."""

    life: int
    request: int
    key: bytes
    store: Copy | None = None


class Answer(msgspec.Struct, frozen=True, tag=True):
    life: int
    request: int
    found: Copy | None
    """None acknowledges a store."""


class Pending(msgspec.Struct):
    """A client operation in progress, with its current request and the time to resend it."""

    operation: KeyOperation
    ask: Ask
    due_ns: int = 0
    reply: bytes = b""


class Replica(RegisterCore):
    protocol = "skeleton"

    def __init__(
        self,
        context: replica.CoreContext,
        options: Options,
        cells: replica.Cells,
        semantics: replica.RegisterSemantics,
    ) -> None:
        super().__init__(context, cells)
        self.semantics = semantics
        self.home = context.view.nodes[0]
        self.life = context.stream("life").word()
        """Random ID of this run. Request numbers restart after a crash, and old replies may still arrive."""
        self.pending: dict[int, Pending] = {}
        self.own_answers: dict[int, tuple[int, Answer]] = {}
        """Replies from this node to itself, by request: the turn that must be durable, and the reply."""

    def execute(self, now_ns: int, request: int, operation: KeyOperation) -> None:
        self.pending[request] = Pending(operation, Ask(self.life, request, operation.key))
        self.ask(now_ns, self.pending[request])

    def ask(self, now_ns: int, pending: Pending) -> None:
        """Send an operation's current request to the home node, which may be this one."""
        if self.node == self.home:
            pending.due_ns, answer = replica.NEVER, self.answer(pending.ask)
            self.own_answers[answer.request] = (self.disk.turn, answer)
            self.hear_own(now_ns, answer.request)
        else:
            pending.due_ns = now_ns + RETRY_NS
            self.effects.send.append(Send(self.home, pending.ask))

    def receive(self, now_ns: int, sender: int, message: Ask | Answer) -> None:
        match message:
            case Ask() if not self.disk.cells.full:
                # Use `send_durable`: no peer may see a copy that a crash could undo.
                self.effects.send_durable.append(Send(sender, self.answer(message)))
            case Answer(life, request) if life == self.life and request in self.pending:
                self.hear(now_ns, message)

    def answer(self, ask: Ask) -> Answer:
        """Execute a fetch or store on the home node."""
        cell = self.disk.cells.get(CLIENT + ask.key)
        kept = Copy() if cell is None else msgspec.msgpack.decode(cell, type=Copy)
        if ask.store and self.replaces(ask.store, kept):
            self.disk.put(CLIENT + ask.key, msgspec.msgpack.encode(ask.store))
        return Answer(ask.life, ask.request, None if ask.store else kept)

    def replaces(self, copy: Copy, kept: Copy) -> bool:
        return copy.tag > kept.tag

    def hear(self, now_ns: int, answer: Answer) -> None:
        """Handle the home node's reply: follow a fetch with a store if the value changes, or else finish."""
        pending, found = self.pending[answer.request], answer.found
        if found:
            if pending.ask.store:
                return  # A duplicate reply to the fetch.
            operation, now_ms = pending.operation, self.context.wall_ms()
            value, pending.reply = self.semantics.change(operation.payload, found.value, now_ms)
            if operation.writes and value != found.value:
                copy = Copy((found.tag[0] + 1, self.life, answer.request), value)
                pending.ask = Ask(self.life, answer.request, operation.key, copy)
                self.ask(now_ns, pending)
                return
        del self.pending[answer.request]
        self.reply(answer.request, Answered(pending.reply))

    def hear_own(self, now_ns: int, request: int) -> None:
        """Handle this node's reply to itself, if the writes behind it are durable."""
        if self.own_answers[request][0] <= self.disk.synced:
            self.hear(now_ns, self.own_answers.pop(request)[1])

    def take(self, now_ns: int) -> replica.Effects:
        self.disk.close_turn()
        return super().take(now_ns)

    def persisted(self, now_ns: int, writes: int) -> None:
        self.disk.persisted(writes)
        for request in list(self.own_answers):
            self.hear_own(now_ns, request)

    def abandon(self, now_ns: int, request: int) -> Unknown:
        self.pending.pop(request, None)
        self.own_answers.pop(request, None)
        return Unknown("the home node did not reply")

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        return min((pending.due_ns for pending in self.pending.values()), default=replica.NEVER)

    def wake(self, now_ns: int) -> None:
        for pending in self.pending.values():
            if pending.due_ns <= now_ns:
                self.ask(now_ns, pending)

    def start(self, now_ns: int) -> None:
        """Nothing to recover: all durable state is in the cells."""

    def view(self, now_ns: int, view: View) -> None:
        """Membership never changes, because the protocol sets `members=False`."""

    @property
    def current(self) -> View:
        return self.context.view

    def client_value(self, cell: bytes) -> bytes | None:
        return msgspec.msgpack.decode(cell, type=Copy).value

    def flaw(self) -> str:
        return "a reply has no pending operation" if self.own_answers.keys() - self.pending.keys() else ""

    def status(self) -> dict[str, Any]:
        return {"role": "home" if self.node == self.home else "guest"}


PROTOCOL = replica.KeyedProtocol(
    name="skeleton",
    summary="all registers on one node",
    options=Options,
    codec=replica.Codec.of(Ask | Answer),
    semantics="register",
    build=Replica,
    atomic=False,  # The node rejects INCR, SETNX and other read-modify-write commands.
    members=False,
)

TRIALS = (SimProfile(converges=False, spares=False),)  # Remove `spares` once it tolerates a lost replica.

DRAWN = (DiagramStyle("ask", "#d6336c", ("Ask",)), DiagramStyle("answer", "#4263eb", ("Answer",)))

MUTANTS = (
    Mutant(
        name="skeleton-ignores-tags",
        wrong="the home node stores the last copy to arrive, regardless of its tag",
        rule="a write takes effect once, however often it is sent",
        replacements=((Replica, "replaces", lambda core, copy, kept: True),),
        plan=plans.lossy,
        nodes=3,
        duration_ms=2000,
        per_second=150,
    ),
)
