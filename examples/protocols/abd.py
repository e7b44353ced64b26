"""ABD: linearizable registers without a leader (Attiya, Bar-Noy and Dolev 1995; for many writers, Lynch and
Shvartsman 1997).

Every operation has two phases. First it queries a majority and picks the copy with the highest tag. Then it
stores a copy on a majority: a write stores its value with a higher tag, and a read writes back the copy that
it found.

    comity simulate --protocol examples/protocols/abd.py
    comity simulate --protocol examples/protocols/abd.py --mutants
    comity up --protocol examples/protocols/abd.py --keyspace carts=abd

Limitations: the membership is fixed, a deleted key keeps its tag forever, and a replica that missed a write
receives it only when the key is next used.
"""

from typing import Annotated, Any

import msgspec

from comity.replica import (
    NEVER,
    REASON_BUSY,
    Answered,
    Cells,
    Codec,
    CoreContext,
    Effects,
    KeyedProtocol,
    KeyOperation,
    Refused,
    RegisterSemantics,
    Send,
    Unknown,
    View,
)
from comity.replica.guarantees import of_majorities
from comity.replica.registers.core import RegisterCore
from comity.replica.registers.durability import CLIENT
from comity.replica.sim_profiles import DiagramStyle, SimProfile
from comity.simulator.mutants import Mutant, plans


class Options(msgspec.Struct, frozen=True):
    retry_ns: Annotated[int, msgspec.Meta(ge=1_000_000)] = 50_000_000
    """How long to wait for a replica's reply before resending the request."""


class Copy(msgspec.Struct, frozen=True, array_like=True):
    tag: tuple[int, int, int, int] = (0, 0, 0, 0)
    """(counter, node, incarnation, request). A node has concurrent writers, and their tags must differ."""
    value: bytes | None = None


class Message(msgspec.Struct, frozen=True, array_like=True, tag=True):
    life: int
    """The requester's incarnation. Request IDs restart after a crash, so this identifies late replies."""
    request: int


class Query(Message, frozen=True):
    key: bytes


class Found(Message, frozen=True):
    copy: Copy


class Store(Message, frozen=True):
    key: bytes
    copy: Copy


class Stored(Message, frozen=True):
    pass


class Phase(msgspec.Struct):
    """The state of an operation that this node coordinates."""

    operation: KeyOperation
    question: Query | Store
    highest: Copy
    heard: set[int]
    reply: bytes = b""
    turn: int = 0
    """The number of the disk write that makes this node's own copy durable."""
    due_ns: int = 0


class Abd(RegisterCore):
    protocol = "abd"

    def __init__(
        self, context: CoreContext, options: Options, cells: Cells, semantics: RegisterSemantics
    ) -> None:
        super().__init__(context, cells)
        self.options, self.semantics = options, semantics
        self.peers = [node for node in context.view.nodes if node != self.node]
        self.majority = len(context.view.nodes) // 2 + 1
        self.life = context.stream("life").word()
        self.phases: dict[int, Phase] = {}

    # -- replica role

    def copy(self, key: bytes) -> Copy:
        cell = self.disk.cells.get(CLIENT + key)
        return Copy() if cell is None else msgspec.msgpack.decode(cell, type=Copy)

    def store(self, key: bytes, copy: Copy) -> None:
        if copy.tag > self.copy(key).tag:
            self.disk.put(CLIENT + key, msgspec.msgpack.encode(copy))

    def receive(self, now_ns: int, sender: int, message: Message) -> None:
        if sender not in self.peers:
            return
        phase = self.phases.get(message.request) if message.life == self.life else None
        match message:
            case Query() | Store() if self.disk.cells.full:
                pass  # The current write batch is full; the sender will retry.
            case Query(life, request, key):
                self.effects.send.append(Send(sender, Found(life, request, self.copy(key))))
            case Store(life, request, key, copy):
                self.store(key, copy)
                self.effects.send_durable.append(Send(sender, Stored(life, request)))
            case Found(copy=copy) if phase and isinstance(phase.question, Query):
                phase.highest = max(phase.highest, copy, key=lambda each: each.tag)
                self.hear(now_ns, phase, sender)
            case Stored() if phase:
                self.hear(now_ns, phase, sender)

    # -- coordinator role

    def execute(self, now_ns: int, request: int, operation: KeyOperation) -> None:
        query = Query(self.life, request, operation.key)
        phase = self.phases[request] = Phase(operation, query, self.copy(operation.key), set())
        self.ask(now_ns, phase)
        self.hear(now_ns, phase, self.node)

    def ask(self, now_ns: int, phase: Phase) -> None:
        phase.due_ns = now_ns + self.options.retry_ns
        self.effects.send += [Send(peer, phase.question) for peer in self.peers if peer not in phase.heard]

    def hear(self, now_ns: int, phase: Phase, node: int) -> None:
        phase.heard.add(node)
        if len(phase.heard) < self.majority:
            return
        if isinstance(phase.question, Store):
            self.answer(phase)
            return
        found, operation = phase.highest, phase.operation
        value, phase.reply = self.semantics.change(operation.payload, found.value, self.context.wall_ms())
        if operation.writes and value != found.value:
            tag = (found.tag[0] + 1, self.node, self.life, phase.question.request)
            self.write(now_ns, phase, Copy(tag, value))
        else:
            self.write_back(now_ns, phase)

    def write_back(self, now_ns: int, phase: Phase) -> None:
        """Store the value read on a majority. It may be on only one replica, where the next read could miss
        it.
        """
        self.write(now_ns, phase, phase.highest)

    def write(self, now_ns: int, phase: Phase, copy: Copy) -> None:
        self.store(phase.operation.key, copy)
        phase.question = Store(self.life, phase.question.request, phase.operation.key, copy)
        phase.heard, phase.turn = set(), self.disk.turn
        self.ask(now_ns, phase)
        self.count_own_copy(now_ns, phase)

    def count_own_copy(self, now_ns: int, phase: Phase) -> None:
        if isinstance(phase.question, Store) and phase.turn <= self.disk.synced:
            self.hear(now_ns, phase, self.node)

    def answer(self, phase: Phase) -> None:
        del self.phases[phase.question.request]
        self.reply(phase.question.request, Answered(phase.reply))

    def abandon(self, now_ns: int, request: int) -> Refused | Unknown:
        phase = self.phases.pop(request, None)
        if phase and (isinstance(phase.question, Query) or not phase.operation.writes):
            return Refused(REASON_BUSY)
        return Unknown("some replicas may have stored it")

    # -- time and disk

    @property
    def deadline_ns(self) -> int:  # type: ignore[override]
        return min((phase.due_ns for phase in self.phases.values()), default=NEVER)

    def wake(self, now_ns: int) -> None:
        for phase in self.phases.values():
            if phase.due_ns <= now_ns:
                self.ask(now_ns, phase)

    def take(self, now_ns: int) -> Effects:
        self.disk.close_turn()
        return super().take(now_ns)

    def persisted(self, now_ns: int, writes: int) -> None:
        self.disk.persisted(writes)
        for phase in list(self.phases.values()):
            self.count_own_copy(now_ns, phase)

    # -- the rest of the core interface

    def start(self, now_ns: int) -> None:
        """Do nothing, because all durable state is already in the cells."""

    def view(self, now_ns: int, view: View) -> None:
        """Do nothing: the protocol declares `members=False`, so the membership never changes."""

    @property
    def current(self) -> View:
        return self.context.view

    def client_value(self, cell: bytes) -> bytes | None:
        return msgspec.msgpack.decode(cell, type=Copy).value

    def flaw(self) -> str:
        over = any(len(phase.heard) >= self.majority for phase in self.phases.values())
        return "a phase is still open although a majority has replied" if over else ""

    def status(self) -> dict[str, Any]:
        return {"role": "replica", "operations": len(self.phases)}


PROTOCOL = KeyedProtocol(
    name="abd",
    summary="leaderless registers that are read and overwritten, in two phases at a majority",
    options=Options,
    codec=Codec.of(Query | Found | Store | Stored),
    semantics="register",
    build=Abd,
    atomic=False,  # INCR, SETNX and similar commands need consensus, and are rejected.
    members=False,
    promise=lambda options, replicas: of_majorities(replicas, round_trips=(2, 2)),
)

TRIALS = (SimProfile(converges=False, keys=2),)

DRAWN = (
    DiagramStyle("store", "#1c7ed6", ("Store", "Stored")),
    DiagramStyle("query", "#0ca678", ("Query", "Found")),
)

MUTANTS = (
    Mutant(
        name="abd-no-write-back",
        wrong="a read answers after its first phase",
        rule="a read has a majority store what it returns (ABD 1995)",
        replacements=((Abd, "write_back", lambda core, now_ns, phase: core.answer(phase)),),
        plan=plans.lossy,
        nodes=3,
        duration_ms=2000,
        per_second=150,
    ),
)
