"""A real core of either contract as a model: one register, under the smallest host that keeps its duties.

Cores change in place, and need not bear being copied. So the state of one is the calls that led to it, and a
step makes a new core and repeats them.
"""

from __future__ import annotations

import abc
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from xxhash import xxh3_64_intdigest

from comity.explorer.checker import REFUSED, WRITE, Call, Operation, Violation
from comity.explorer.fingerprint import Fingerprints
from comity.explorer.model import Bounds, Model, Node, Turn, Unexplorable
from comity.keyspaces.options import AnyProtocol, is_chartered, is_lattice, is_log, is_viewed
from comity.replica import (
    LINEARIZABLE,
    NEVER,
    Answered,
    Committed,
    CoreContext,
    Effects,
    EntryKind,
    InvariantBroken,
    KeyOperation,
    Members,
    ReadAt,
    Recovered,
    Refused,
    SeededRng,
    Send,
    Unknown,
    View,
)

DEADLINE = "deadline"
WALL_MS = 1_700_000_000_000


@dataclass(frozen=True, repr=False)
class Frame:
    """A message as its codec has encoded it."""

    data: bytes
    kind: str
    words: str = field(compare=False)

    def __repr__(self) -> str:
        return self.words


@dataclass(frozen=True)
class Past:
    """The state of a host."""

    fingerprint: bytes
    requests: int
    """How many it has numbered in this life."""
    calls: tuple[tuple[Any, ...], ...] = field(compare=False)
    timers: tuple[str, ...] = field(compare=False)
    writing: bool = field(compare=False)


class Numbers:
    """The `RegisterSemantics` of `Operation`s."""

    def change(self, payload: Any, value: bytes | None, now_ms: int) -> tuple[bytes | None, bytes]:
        """The payload is what to write, or nothing for a read."""
        return payload or value, payload or value or b"0"

    def blind(self, payload: Any) -> bool:
        """Writes are."""
        return bool(payload)


class Memory:
    """`Cells` in a dictionary."""

    full = False

    def __init__(self, cells: dict[bytes, bytes]) -> None:
        self.cells, self.changed = cells, False

    def get(self, key: bytes) -> bytes | None:
        """The value at a key."""
        return self.cells.get(key)

    def put(self, key: bytes, value: bytes | None) -> None:
        """Keys are kept sorted: the order in which they came is no part of the state."""
        cells = {**self.cells, key: value}
        self.cells = {name: each for name, each in sorted(cells.items()) if each is not None}
        self.changed = True

    def walk(self, position: int = 0) -> Iterator[tuple[int, bytes, bytes]]:
        """Everything from a hash on."""
        rows = [(xxh3_64_intdigest(key), key) for key in self.cells]
        return ((place, key, self.cells[key]) for place, key in sorted(rows) if place >= position)

    def __len__(self) -> int:
        return len(self.cells)


class Host(abc.ABC):
    """A core, its clock, its disk and its clients. The clock moves only by a time-out, to the deadline."""

    def __init__(self, model: Cores, turn: Turn) -> None:
        self.model, self.turn = model, turn
        self.node = turn.node.number
        self.now_ns = self.life = 0
        self.durable: Any = ()

    def start(self) -> None:
        """Begin a life with what is durable."""
        self.life += 1
        self.writes: list[tuple[Any, int, list[tuple[Node, Frame]]]] = []
        """Under way: what the disk then holds, what `persisted` is told, and the messages that wait."""
        self.written = self.requests = 0
        self.waiting: dict[int, Operation] = {}
        nodes = tuple(each.number for each in self.turn.nodes)
        context = CoreContext(
            node=self.node,
            group="explored",
            members=Members(nodes),
            view=View(1, nodes),
            stream=partial(SeededRng, self.life << 8 | self.node),
            note=lambda *_event, **_fields: None,
            wall_ms=lambda: WALL_MS + self.now_ns // 1_000_000,
        )
        self.core = self.build(context)
        self.core.start(self.now_ns)

    def __getstate__(self) -> object:
        return tuple(value for name, value in vars(self).items() if name not in ("model", "turn", "requests"))

    def numbered(self, operation: Operation) -> int:
        """As a real host does, each life counts its requests from 1: a late answer may name one of these."""
        self.requests += 1
        self.waiting[self.requests] = operation
        return self.requests

    @abc.abstractmethod
    def build(self, context: CoreContext) -> Any:
        """The core."""

    @abc.abstractmethod
    def keep(self, effects: Effects) -> None:
        """Begin this turn's write, and do what only this contract asks for."""

    def timers(self) -> tuple[str, ...]:
        """What may be due next."""
        return () if self.core.deadline_ns == NEVER else (DEADLINE,)

    def timeout(self, timer: str) -> None:
        """The deadline has come."""
        self.now_ns = max(self.now_ns, self.core.deadline_ns)
        self.core.wake(self.now_ns)

    def receive(self, sender: Node, frame: Frame) -> None:
        """A message has come."""
        self.core.receive(self.now_ns, sender.number, self.model.protocol.codec.decode(frame.data))

    def sync(self) -> None:
        """The oldest write is durable."""
        self.durable, count, gated = self.writes.pop(0)
        for target, frame in gated:
            self.turn.send(target, frame)
        self.core.persisted(self.now_ns, count)

    def end_turn(self) -> None:
        """Carry out the effects."""
        effects = self.core.take(self.now_ns)
        self.keep(effects)
        for send in effects.send if self.writes else effects.send + effects.send_durable:
            self.turn.send(*self.framed(send))
        if self.writes:
            self.writes[-1][2].extend(map(self.framed, effects.send_durable))
        for reply in effects.reply:
            self.reply(reply.request, reply.outcome)
        if self.writes and not self.model.slow_disks:
            self.sync()
            self.end_turn()

    def framed(self, send: Send) -> tuple[Node, Frame]:
        """A message as it travels."""
        data = self.model.protocol.codec.encode(send.message)
        return Node(send.peer), Frame(data, type(send.message).__name__, repr(send.message))

    def reply(self, request: int, outcome: object) -> None:
        """Tell a client, if the outcome is final."""
        match outcome if request in self.waiting else None:
            case Answered(reply):
                self.turn.answer(self.waiting.pop(request), int(reply))
            case Refused():
                self.turn.refuse(self.waiting.pop(request))
            case Unknown():
                self.turn.give_up(self.waiting.pop(request))


class LogHost(Host):
    """The register is the last command applied. Nothing is compacted, so each life applies all again."""

    def build(self, context: CoreContext) -> Any:
        """From the durable records."""
        self.applied, self.value = 0, b"0"
        self.reads: dict[int, int] = {}
        return self.model.build(context, self.model.options, Recovered(records=self.durable))

    def request(self, operation: Operation) -> None:
        """A client asks."""
        if operation.kind == WRITE:
            self.core.propose(self.now_ns, self.numbered(operation), b"%d" % operation.number)
        else:
            self.core.read(self.now_ns, self.numbered(operation))

    def keep(self, effects: Effects) -> None:
        """Write, apply, and answer from what is applied."""
        if effects.snapshot:
            raise Unexplorable(
                "the core requested a snapshot, which the model checker does not support: use `comity "
                "simulate`"
            )
        if effects.write:
            self.written += len(effects.write)
            before = self.writes[-1][0] if self.writes else self.durable
            self.writes.append(((*before, *effects.write), self.written, []))
        for entry in effects.apply:
            self.apply(entry)
        self.reads |= {
            each.request: each.outcome.index for each in effects.reply if isinstance(each.outcome, ReadAt)
        }
        for request, index in list(self.reads.items()):
            if index <= self.applied:
                del self.reads[request]
                self.reply(request, Answered(self.value))

    def apply(self, entry: Committed) -> None:
        """All replicas must agree on each entry."""
        if entry.index != self.applied + 1:
            raise Violation(f"entry {entry.index} is applied after entry {self.applied}")
        self.applied = entry.index
        if entry.kind == EntryKind.COMMAND:
            self.value = entry.payload
            write = Operation(WRITE, int(self.value))
            self.turn.decide(f"entry {entry.index}", write)
            for request in [request for request, asked in self.waiting.items() if asked == write]:
                self.reply(request, Answered(self.value))
        else:
            self.turn.decide(f"entry {entry.index}", "no command")


class RegisterHost(Host):
    """One key. A client's patience is a time-out too."""

    def build(self, context: CoreContext) -> Any:
        """On the durable cells."""
        self.memory = Memory(dict(self.durable))
        return self.model.build(context, self.model.options, self.memory, Numbers())

    def request(self, operation: Operation) -> None:
        """A client asks."""
        payload = b"%d" % operation.number if operation.kind == WRITE else b""
        asked = KeyOperation(key=b"x", payload=payload, writes=bool(payload), level=LINEARIZABLE)
        self.core.execute(self.now_ns, self.numbered(operation), asked)

    def timers(self) -> tuple[str, ...]:
        """One more for each operation."""
        return (*super().timers(), *map(str, self.waiting.values()))

    def timeout(self, timer: str) -> None:
        """Wake the core, or abandon an operation."""
        for request, operation in self.waiting.items():
            if timer == str(operation):
                return self.reply(request, self.core.abandon(self.now_ns, request))
        return super().timeout(timer)

    def keep(self, effects: Effects) -> None:
        """All that a turn has put is one write."""
        if self.memory.changed:
            self.memory.changed = False
            self.written += 1
            self.writes.append((tuple(self.memory.cells.items()), self.written, []))


class Cores(Model[Past]):
    """The replicas of a protocol. slow_disks: whether a write takes a step of its own, as crashes need it."""

    def __init__(self, protocol: AnyProtocol, options: Any, slow_disks: bool) -> None:
        if is_lattice(protocol) or is_chartered(protocol):
            raise Unexplorable(
                f"{protocol.name} does not replicate a plain register or log: use `comity simulate`"
            )
        self.protocol, self.options, self.slow_disks = protocol, options, slow_disks
        self.build: Any = protocol.build
        self.bounds = Bounds(clients=1, timeouts=0 if is_viewed(protocol) else 1)  # One, to elect a leader.
        self.fingerprints = Fingerprints()

    def _after(self, turn: Turn, *calls: tuple[Any, ...]) -> Past:
        host = (LogHost if is_log(self.protocol) else RegisterHost)(self, turn)
        try:
            for method, *arguments in calls:
                turn.sent, turn.facts = [], []
                getattr(host, method)(*arguments)
                host.end_turn()
            host.core.check()
        except InvariantBroken as error:
            raise Violation(error.what) from error
        return Past(self.fingerprints.of(host), host.requests, calls, host.timers(), bool(host.writes))

    def start(self, turn: Turn) -> Past:
        return self._after(turn, ("start",))

    def crash(self, turn: Turn, state: Past) -> Past:
        return self._after(turn, *state.calls, ("start",))

    def receive(self, turn: Turn, state: Past, sender: Node, message: Any) -> Past:
        return self._after(turn, *state.calls, ("receive", sender, message))

    def request(self, turn: Turn, state: Past, operation: Operation) -> Past:
        after = self._after(turn, *state.calls, ("request", operation))
        unchanged = after.fingerprint == state.fingerprint and not turn.sent
        if unchanged and turn.facts == [Call(operation, REFUSED)]:
            turn.facts.clear()  # As if nobody had asked.
            return state
        return after

    def timers(self, state: Past) -> tuple[str, ...]:
        return state.timers

    def timeout(self, turn: Turn, state: Past, timer: str) -> Past:
        return self._after(turn, *state.calls, ("timeout", timer))

    def sync(self, turn: Turn, state: Past) -> Past:
        return self._after(turn, *state.calls, ("sync",)) if state.writing else state

    def kind(self, message: Frame) -> str:
        return message.kind
