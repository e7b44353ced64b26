"""Adapts a real replication core (a protocol's sans-I/O state machine) to the model checker, as a replicated
single register.

Cores are mutable and need not be copyable, so a core's state is represented by the calls that produced it.
Each step builds a new core and replays them.
"""

import abc
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from xxhash import xxh3_64_intdigest

from comity.explorer.checker import REFUSED, WRITE, Call, Operation, Violation
from comity.explorer.fingerprint import Fingerprints
from comity.explorer.model import Bounds, Model, Node, Turn, Unexplorable
from comity.keyspaces.options import (
    AnyProtocol,
    has_managed_membership,
    is_chartered,
    is_lattice,
    is_log_replicated,
)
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

DEADLINE_TIMER = "deadline"
WALL_MS = 1_700_000_000_000
"""The wall clock's reading at time 0, in Unix milliseconds."""


@dataclass(frozen=True, repr=False)
class Frame:
    """An encoded protocol message, with its type name and a readable form."""

    data: bytes
    kind: str
    description: str = field(compare=False)

    def __repr__(self) -> str:
        return self.description


@dataclass(frozen=True)
class HostState:
    """The state of one node: the fingerprint of its `Host` and core, and the calls that recreate them."""

    fingerprint: bytes
    requests: int
    """Number of request IDs assigned since the last restart."""
    calls: tuple[tuple[Any, ...], ...] = field(compare=False)
    """The `Host` calls that lead to this state, each as (method name, *arguments)."""
    timers: tuple[str, ...] = field(compare=False)
    writing: bool = field(compare=False)
    """Whether a disk write is in flight."""


class NumberSemantics:
    """The `RegisterSemantics` of the model checker: the register holds the number of the last write."""

    def change(self, payload: Any, value: bytes | None, now_ms: int) -> tuple[bytes | None, bytes]:
        """Return (new value, reply). The payload is the value to write, or empty for a read."""
        return payload or value, payload or value or b"0"

    def blind(self, payload: Any) -> bool:
        """Return True for writes, which do not depend on the old value."""
        return bool(payload)


class MemoryCells:
    """An in-memory implementation of `Cells`, the key-value storage of a leaderless protocol's core."""

    full = False
    """Whether the storage is out of space, which it never is here."""

    def __init__(self, cells: dict[bytes, bytes]) -> None:
        self.cells, self.changed = cells, False

    def get(self, key: bytes) -> bytes | None:
        return self.cells.get(key)

    def put(self, key: bytes, value: bytes | None) -> None:
        """Set or delete a key. The dict is kept sorted, so that insertion order does not affect the
        fingerprint.
        """
        cells = {**self.cells, key: value}
        self.cells = {name: each for name, each in sorted(cells.items()) if each is not None}
        self.changed = True

    def walk(self, position: int = 0) -> Iterator[tuple[int, bytes, bytes]]:
        """Return (hash, key, value) for each key whose hash is at least `position`, in hash order."""
        rows = [(xxh3_64_intdigest(key), key) for key in self.cells]
        return ((place, key, self.cells[key]) for place, key in sorted(rows) if place >= position)

    def __len__(self) -> int:
        return len(self.cells)


class Host(abc.ABC):
    """Runs one replication core in place of a real node, with a simulated clock, disk and clients.

    The clock advances only on a timeout, when it jumps to the core's deadline.
    """

    def __init__(self, model: CoreModel, turn: Turn) -> None:
        self.model, self.turn = model, turn
        self.node = turn.node.number
        self.now_ns = self.incarnation = 0
        self.durable_state: Any = ()

    def start(self) -> None:
        """Start or restart the core from its durable state."""
        self.incarnation += 1
        self.pending_writes: list[tuple[Any, int, list[tuple[Node, Frame]]]] = []
        """In-flight disk writes: (resulting durable state, argument for `persisted`, messages waiting for the
        write).
        """
        self.write_count = self.requests = 0
        self.pending_operations: dict[int, Operation] = {}
        nodes = tuple(each.number for each in self.turn.nodes)
        context = CoreContext(
            node=self.node,
            group="explored",
            members=Members(nodes),
            view=View(1, nodes),
            stream=partial(SeededRng, self.incarnation << 8 | self.node),
            note=lambda *_event, **_fields: None,
            wall_ms=lambda: WALL_MS + self.now_ns // 1_000_000,
        )
        self.core = self.build(context)
        self.core.start(self.now_ns)

    def __getstate__(self) -> object:
        return tuple(value for name, value in vars(self).items() if name not in ("model", "turn", "requests"))

    def assign_request_id(self, operation: Operation) -> int:
        """Assign a request ID. As in a real host, IDs restart at 1 after a crash, so a late reply may match a
        new request.
        """
        self.requests += 1
        self.pending_operations[self.requests] = operation
        return self.requests

    @abc.abstractmethod
    def build(self, context: CoreContext) -> Any:
        """Construct the core from the durable state."""

    @abc.abstractmethod
    def handle_effects(self, effects: Effects) -> None:
        """Start the disk write for `effects`, and handle the effects specific to this kind of core."""

    def timers(self) -> tuple[str, ...]:
        """Return the names of the timers that can fire now."""
        return () if self.core.deadline_ns == NEVER else (DEADLINE_TIMER,)

    def timeout(self, timer: str) -> None:
        """Advance the clock to the core's deadline and wake the core."""
        self.now_ns = max(self.now_ns, self.core.deadline_ns)
        self.core.wake(self.now_ns)

    def receive(self, sender: Node, frame: Frame) -> None:
        """Decode a message and deliver it to the core."""
        self.core.receive(self.now_ns, sender.number, self.model.protocol.codec.decode(frame.data))

    def sync(self) -> None:
        """Complete the oldest disk write, and send the messages that waited for it."""
        self.durable_state, count, gated = self.pending_writes.pop(0)
        for target, frame in gated:
            self.turn.send(target, frame)
        self.core.persisted(self.now_ns, count)

    def end_turn(self) -> None:
        """Drain the core's effects and execute them."""
        effects = self.core.take(self.now_ns)
        self.handle_effects(effects)
        for send in effects.send if self.pending_writes else effects.send + effects.send_durable:
            self.turn.send(*self.encode(send))
        if self.pending_writes:
            self.pending_writes[-1][2].extend(map(self.encode, effects.send_durable))
        for reply in effects.reply:
            self.reply(reply.request, reply.outcome)
        if self.pending_writes and not self.model.slow_disks:
            self.sync()
            self.end_turn()

    def encode(self, send: Send) -> tuple[Node, Frame]:
        """Encode an outgoing message, and return it with its destination."""
        data = self.model.protocol.codec.encode(send.message)
        return Node(send.peer), Frame(data, type(send.message).__name__, repr(send.message))

    def reply(self, request: int, outcome: object) -> None:
        """Complete the client's operation if it is still pending and `outcome` is final."""
        match outcome if request in self.pending_operations else None:
            case Answered(reply):
                self.turn.answer(self.pending_operations.pop(request), int(reply))
            case Refused():
                self.turn.refuse(self.pending_operations.pop(request))
            case Unknown():
                self.turn.give_up(self.pending_operations.pop(request))


class LogHost(Host):
    """The host for a log-based core. The register's value is the last applied command.

    The log is never compacted, so every restart reapplies it from the beginning.
    """

    def build(self, context: CoreContext) -> Any:
        """Construct the core from the durable log records."""
        self.applied, self.value = 0, b"0"
        self.read_index_by_request: dict[int, int] = {}
        return self.model.build_core(context, self.model.options, Recovered(records=self.durable_state))

    def request(self, operation: Operation) -> None:
        """Submit a client's read or write to the core."""
        if operation.kind == WRITE:
            self.core.propose(self.now_ns, self.assign_request_id(operation), b"%d" % operation.number)
        else:
            self.core.read(self.now_ns, self.assign_request_id(operation))

    def handle_effects(self, effects: Effects) -> None:
        """Start the log write, apply committed entries, and answer the reads whose read index has been
        applied.
        """
        if effects.snapshot:
            raise Unexplorable(
                "the core requested a snapshot, which the model checker does not support: use `comity "
                "simulate`"
            )
        if effects.write:
            self.write_count += len(effects.write)
            before = self.pending_writes[-1][0] if self.pending_writes else self.durable_state
            self.pending_writes.append(((*before, *effects.write), self.write_count, []))
        for entry in effects.apply:
            self.apply(entry)
        self.read_index_by_request |= {
            each.request: each.outcome.index for each in effects.reply if isinstance(each.outcome, ReadAt)
        }
        for request, index in list(self.read_index_by_request.items()):
            if index <= self.applied:
                del self.read_index_by_request[request]
                self.reply(request, Answered(self.value))

    def apply(self, entry: Committed) -> None:
        """Apply a committed entry, and report it as a decision on which all replicas must agree."""
        if entry.index != self.applied + 1:
            raise Violation(f"entry {entry.index} is applied after entry {self.applied}")
        self.applied = entry.index
        if entry.kind == EntryKind.COMMAND:
            self.value = entry.payload
            write = Operation(WRITE, int(self.value))
            self.turn.decide(f"entry {entry.index}", write)
            for request in [
                request for request, pending in self.pending_operations.items() if pending == write
            ]:
                self.reply(request, Answered(self.value))
        else:
            self.turn.decide(f"entry {entry.index}", "no command")


class RegisterHost(Host):
    """The host for a leaderless register core, with a single key. Each client operation can time out."""

    def build(self, context: CoreContext) -> Any:
        """Construct the core on the durable key-value records."""
        self.memory = MemoryCells(dict(self.durable_state))
        return self.model.build_core(context, self.model.options, self.memory, NumberSemantics())

    def request(self, operation: Operation) -> None:
        """Submit a client's read or write to the core."""
        payload = b"%d" % operation.number if operation.kind == WRITE else b""
        key_operation = KeyOperation(key=b"x", payload=payload, writes=bool(payload), level=LINEARIZABLE)
        self.core.execute(self.now_ns, self.assign_request_id(operation), key_operation)

    def timers(self) -> tuple[str, ...]:
        """Return the core's timer, if it is set, and one client timeout per pending operation."""
        return (*super().timers(), *map(str, self.pending_operations.values()))

    def timeout(self, timer: str) -> None:
        """Abandon the operation named by `timer`, or else wake the core."""
        for request, operation in self.pending_operations.items():
            if timer == str(operation):
                return self.reply(request, self.core.abandon(self.now_ns, request))
        return super().timeout(timer)

    def handle_effects(self, effects: Effects) -> None:
        """Start one disk write for all the changes made in this step."""
        if self.memory.changed:
            self.memory.changed = False
            self.write_count += 1
            self.pending_writes.append((tuple(self.memory.cells.items()), self.write_count, []))


class CoreModel(Model[HostState]):
    """A model whose nodes run the real cores of a protocol.

    With `slow_disks`, each disk write completes in a separate step, so that a crash can lose it.
    """

    def __init__(self, protocol: AnyProtocol, options: Any, slow_disks: bool) -> None:
        if is_lattice(protocol) or is_chartered(protocol):
            raise Unexplorable(
                f"{protocol.name} does not replicate a plain register or log: use `comity simulate`"
            )
        self.protocol, self.options, self.slow_disks = protocol, options, slow_disks
        self.build_core: Any = protocol.build
        # Unless the view names the leader, electing one takes a timeout.
        self.bounds = Bounds(clients=1, crashes=0, timeouts=0 if has_managed_membership(protocol) else 1)
        self.fingerprints = Fingerprints()

    def _replay(self, turn: Turn, *calls: tuple[Any, ...]) -> HostState:
        """Run `calls` on a new host and return its state. `turn` keeps only the output of the last call."""
        host = (LogHost if is_log_replicated(self.protocol) else RegisterHost)(self, turn)
        try:
            for method, *arguments in calls:
                turn.sent, turn.facts = [], []
                getattr(host, method)(*arguments)
                host.end_turn()
            host.core.check()
        except InvariantBroken as error:
            raise Violation(error.what) from error
        return HostState(
            self.fingerprints.digest_of(host), host.requests, calls, host.timers(), bool(host.pending_writes)
        )

    def start(self, turn: Turn) -> HostState:
        return self._replay(turn, ("start",))

    def crash(self, turn: Turn, state: HostState) -> HostState:
        return self._replay(turn, *state.calls, ("start",))

    def receive(self, turn: Turn, state: HostState, sender: Node, message: Any) -> HostState:
        return self._replay(turn, *state.calls, ("receive", sender, message))

    def request(self, turn: Turn, state: HostState, operation: Operation) -> HostState:
        after = self._replay(turn, *state.calls, ("request", operation))
        unchanged = after.fingerprint == state.fingerprint and not turn.sent
        if unchanged and turn.facts == [Call(operation, REFUSED)]:
            turn.facts.clear()  # Treat a rejection without effect as if the request had not been made.
            return state
        return after

    def timers(self, state: HostState) -> tuple[str, ...]:
        return state.timers

    def timeout(self, turn: Turn, state: HostState, timer: str) -> HostState:
        return self._replay(turn, *state.calls, ("timeout", timer))

    def sync(self, turn: Turn, state: HostState) -> HostState:
        return self._replay(turn, *state.calls, ("sync",)) if state.writing else state

    def kind(self, message: Frame) -> str:
        return message.kind
