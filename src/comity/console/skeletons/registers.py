"""skeleton: registers that are all kept at one home, the first node of the view.

An operation fetches the copy of its key from home; a write then sends a copy with a higher tag there. That is
linearizable under every fault, but nothing is replicated yet, and nothing is served while the home is away.
Majorities are left to you: docs/verifying/writing-a-protocol.md says what to mind then.
"""

from typing import Any

import msgspec

from comity import replica
from comity.replica import Answered, KeyOperation, Send, Unknown, View
from comity.replica.registers.core import RegisterCore
from comity.replica.registers.disk import CLIENT
from comity.replica.trials import Drawn, Trial
from comity.simulator.mutants import Mutant, plans

RETRY_NS = 50_000_000


class Options(msgspec.Struct, frozen=True):
    """Each field, with a default, is an OPTION of KEYSPACE CREATE."""


class Copy(msgspec.Struct, frozen=True):
    tag: tuple[int, int, int] = (0, 0, 0)
    """(counter, life, request): no two writes have the same."""
    value: bytes | None = None


class Ask(msgspec.Struct, frozen=True, tag=True):
    life: int
    request: int
    key: bytes
    store: Copy | None = None


class Answer(msgspec.Struct, frozen=True, tag=True):
    life: int
    request: int
    found: Copy | None
    """None says that the copy was stored."""


class Pending(msgspec.Struct):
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
        """Another at each node and start: requests are numbered anew then, and answers may be late."""
        self.pending: dict[int, Pending] = {}
        self.own_answers: dict[int, tuple[int, Answer]] = {}
        """No message goes to oneself. By request: the turn that has to be durable, and the answer."""

    def execute(self, now_ns: int, request: int, operation: KeyOperation) -> None:
        self.pending[request] = Pending(operation, Ask(self.life, request, operation.key))
        self.ask(now_ns, self.pending[request])

    def ask(self, now_ns: int, pending: Pending) -> None:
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
                # Not in `send`: nobody may hear of a copy that a crash could take back.
                self.effects.send_durable.append(Send(sender, self.answer(message)))
            case Answer(life, request) if life == self.life and request in self.pending:
                self.hear(now_ns, message)

    def answer(self, ask: Ask) -> Answer:
        cell = self.disk.cells.get(CLIENT + ask.key)
        kept = Copy() if cell is None else msgspec.msgpack.decode(cell, type=Copy)
        if ask.store and self.replaces(ask.store, kept):
            self.disk.put(CLIENT + ask.key, msgspec.msgpack.encode(ask.store))
        return Answer(ask.life, ask.request, None if ask.store else kept)

    def replaces(self, copy: Copy, kept: Copy) -> bool:
        return copy.tag > kept.tag

    def hear(self, now_ns: int, answer: Answer) -> None:
        pending, found = self.pending[answer.request], answer.found
        if found:
            if pending.ask.store:
                return  # The first answer, a second time.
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
        return Unknown("the home has not answered")

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        return min((pending.due_ns for pending in self.pending.values()), default=replica.NEVER)

    def wake(self, now_ns: int) -> None:
        for pending in self.pending.values():
            if pending.due_ns <= now_ns:
                self.ask(now_ns, pending)

    def start(self, now_ns: int) -> None:
        """All that has to survive is in the cells."""

    def view(self, now_ns: int, view: View) -> None:
        """Every view has the same nodes, for the protocol says `members=False`."""

    @property
    def current(self) -> View:
        return self.context.view

    def client_value(self, cell: bytes) -> bytes | None:
        return msgspec.msgpack.decode(cell, type=Copy).value

    def flaw(self) -> str:
        return "an answer waits for no operation" if self.own_answers.keys() - self.pending.keys() else ""

    def status(self) -> dict[str, Any]:
        return {"role": "home" if self.node == self.home else "guest"}


PROTOCOL = replica.KeyedProtocol(
    name="skeleton",
    summary="every register at one node",
    options=Options,
    codec=replica.Codec.of(Ask | Answer),
    semantics="register",
    build=Replica,
    atomic=False,  # INCR, SETNX and their like are refused.
    members=False,
)

TRIALS = (Trial(converges=False, spares=False),)  # Take `spares` out once it goes on without a replica.

DRAWN = (Drawn("ask", "#d6336c", ("Ask",)), Drawn("answer", "#4263eb", ("Answer",)))

MUTANTS = (
    Mutant(
        name="skeleton-ignores-tags",
        wrong="the home stores whatever comes last",
        rule="a write takes effect once, however often it is sent",
        replacements=((Replica, "replaces", lambda core, copy, kept: True),),
        plan=plans.lossy,
        nodes=3,
        duration_ms=2000,
        per_second=150,
    ),
)
