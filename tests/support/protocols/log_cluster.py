"""Clusters of protocols that replicate a log: records, a state machine, snapshots, and clients' histories."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any, TypeVar

import msgspec
from tests.support.protocols import cluster
from tests.support.protocols.cluster import MS, SECOND, Node

from comity.checkers import Recorder, check_history
from comity.replica import (
    Committed,
    Core,
    CoreContext,
    Effects,
    EntryKind,
    Outcome,
    ReadAt,
    Record,
    Recovered,
    Refused,
    SnapshotChunk,
    SnapshotRead,
    SnapshotWrite,
    View,
)

CHUNK_COMMANDS = 4
C = TypeVar("C", bound=Core)


class State(msgspec.Struct):
    """A state machine: the commands it was given, such as b"key=5", and the registers they make."""

    index: int = 0
    term: int = 0
    members: bytes = b""
    commands: list[bytes] = []
    values: dict[bytes, int] = {}

    def apply(self, entry: Committed) -> None:
        assert entry.index == self.index + 1, f"applied {entry.index} after {self.index}"
        self.index, self.term = entry.index, entry.term
        if entry.kind == EntryKind.MEMBERS:
            self.members = entry.payload
        elif entry.kind == EntryKind.COMMAND:
            self.run(entry.payload)

    def run(self, command: bytes) -> None:
        key, _, value = command.partition(b"=")
        self.values[key] = int(value) if value.isdigit() else 0
        self.commands.append(command)

    def copy(self) -> State:
        return State(self.index, self.term, self.members, list(self.commands), dict(self.values))


class Store:
    """What one life of a node has: its log and its state machine, each with the part that is durable."""

    def __init__(self, records: Iterable[Record] = (), saved: State | None = None) -> None:
        self.records = list(records)
        self.unsynced: list[Record] = []
        self.written = self.synced = 0
        """Records of this life."""
        self.saved = saved or State()
        """Survives a crash."""
        self.state = self.saved.copy()
        self.staged: list[SnapshotChunk] = []
        self.writes: dict[bytes, int] = {}
        """Command -> the process that waits for it to be applied here."""
        self.reads: list[tuple[int, int, bytes]] = []
        """(index, process, key) of those that wait for that index."""

    def write(self, effects: Effects) -> bool:
        """Whether there was anything to write."""
        self.unsynced += effects.write
        self.written += len(effects.write)
        return bool(effects.write)

    def sync(self, written: int) -> None:
        """The first so many records are durable."""
        count = written - self.synced
        self.records += self.unsynced[:count]
        del self.unsynced[:count]
        self.synced = written

    def left(self, keep: int) -> Store:
        """What a crash leaves, where so many records that are on their way get there."""
        return Store([*self.records, *self.unsynced[:keep]], self.saved)

    def recovered(self) -> Recovered:
        """What a core begins with."""
        saved = self.saved
        return Recovered(
            records=tuple(self.records),
            applied=saved.index,
            applied_term=saved.term,
            members=saved.members,
        )

    def chunk(self, request: SnapshotRead) -> SnapshotChunk | None:
        """A part of the durable state."""
        state = self.saved
        if state.index == 0 or request.snapshot not in {0, state.index}:
            return None
        first = int(request.cursor or b"0")
        after = first + CHUNK_COMMANDS
        following = b"%d" % after if after < len(state.commands) else b""
        data = msgspec.msgpack.encode(state.commands[first:after])
        return SnapshotChunk(state.index, state.term, state.members, request.cursor, following, data)

    def stage(self, chunk: SnapshotChunk) -> bool:
        """Take a part of another's state; whether that was the last one."""
        if not chunk.cursor:
            self.staged = []
        assert not self.staged or self.staged[-1].next_cursor == chunk.cursor, "a chunk is missing"
        self.staged.append(chunk)
        return not chunk.next_cursor

    def install(self) -> int:
        """What was staged is now the state here, up to this index."""
        last = self.staged[-1]
        self.state = State(last.index, last.term, last.members)
        for part in self.staged:
            for command in msgspec.msgpack.decode(part.data, type=list[bytes]):
                self.state.run(command)
        self.saved = self.state.copy()
        return last.index


class Cluster(cluster.Cluster[C]):
    """One keyspace that is a log, given its views. drift: clocks run as differently as the options allow.

    No two nodes may apply another entry at one index, and no read may be answered below what was applied when
    it was asked.
    """

    empty_disk = Store
    faults = cluster.Faults(delay=(MS // 20, 2 * MS), slow_delay=(2 * MS, 1500 * MS), sync=(MS // 10, 2 * MS))

    def __init__(self, *arguments: Any, drift: bool = False, **named: Any) -> None:
        self.drift = drift
        self.recorder = Recorder()
        self.committed: dict[int, tuple[int, int, bytes]] = {}
        self.acknowledged: list[bytes] = []
        self.snapshots = self.lowered = 0
        """How many were installed, and how many of them took something back."""
        super().__init__(*arguments, **named)

    @property
    def certain(self) -> bool:
        """Whether what is committed stays so."""
        return True

    # -- nodes

    def wind(self, node: Node) -> None:
        node.ahead_ns = self.random.below(1000) * SECOND
        if self.drift:
            node.rate_ppm = self.random.pick([-1, -1, 0, 1, 1]) * self.options.clock_drift_ppm

    def build(self, node: Node, context: CoreContext) -> C:
        made: C = self.make(context, self.options, node.disk.recovered())
        return made

    def view_at_start(self, number: int) -> View:
        """A host that comes back has not heard of the control group yet: the core knows its view itself."""
        return View(0, ()) if self.nodes[number].life else self.latest

    def restart(self, number: int) -> None:
        super().restart(number)
        node = self.nodes[number]
        if node.life:
            self.after(self.random.below(200 * MS), partial(self.give_view, number, node.view))

    def flush(self, number: int) -> None:
        """The state machine becomes durable; the log may be compacted."""
        node = self.nodes[number]
        if node.alive and not node.core.incoming.installing:
            store: Store = node.disk
            store.saved = store.state.copy()
            self.tell(node, node.life, lambda core, now_ns: core.compact(now_ns, store.saved.index))

    # -- effects

    def carry_out(self, node: Node, effects: Effects) -> None:
        for entry in effects.apply:
            self.apply(node, entry)
        for request in effects.snapshot:
            self.after(MS, partial(self.tell, node, node.life, partial(self.serve, node, request)))

    def apply(self, node: Node, entry: Committed) -> None:
        store: Store = node.disk
        store.state.apply(entry)
        facts = (entry.term, entry.kind, entry.payload)
        same = self.committed.setdefault(entry.index, facts)
        assert same == facts or not self.certain, f"node {node.number} applied another entry {entry.index}"
        process = store.writes.pop(entry.payload, None)
        if process is not None:
            self.acknowledged.append(entry.payload)
            self.recorder.ok(process)
        self.answer_reads(node)

    def serve(self, node: Node, request: SnapshotRead | SnapshotWrite, core: Core, now_ns: int) -> None:
        """A chunk of a snapshot is read, or written."""
        store: Store = node.disk
        before = store.state.index
        if isinstance(request, SnapshotRead):
            core.snapshot_chunk(now_ns, request, store.chunk(request))
        elif store.stage(request.chunk):
            index = store.install()
            self.snapshots += 1
            self.lowered += index < before
            core.snapshot_installed(now_ns, index)
            self.answer_reads(node)
        else:
            core.snapshot_staged(now_ns)

    # -- clients

    def propose(self, number: int, command: bytes = b"x=0") -> list[Outcome]:
        """What the node says to a proposal, as a list that fills."""
        outcomes: list[Outcome] = []
        self.request(
            number, lambda core, now_ns, request: core.propose(now_ns, request, command), outcomes.append
        )
        return outcomes

    def ask(self, number: int) -> list[Outcome]:
        """What the node says to a read, as a list that fills."""
        outcomes: list[Outcome] = []
        self.request(number, lambda core, now_ns, request: core.read(now_ns, request), outcomes.append)
        return outcomes

    def write(self, number: int, key: bytes) -> bytes:
        """A client of this node writes what nobody else does; the node has the leader propose it, and answers
        when it applies it itself. The command."""
        node = self.nodes[number]
        self.requests += 1
        command = b"%s=%d" % (key, self.requests)
        process = self.recorder.process_of(command)
        self.recorder.invoke(process, "write", key.decode(), self.requests)
        node.disk.writes[command] = process

        def answer(outcome: Outcome) -> None:
            if isinstance(outcome, Refused) and node.disk.writes.pop(command, None) is not None:
                self.recorder.fail(process)

        def propose(core: Any, now_ns: int, request: int) -> None:
            core.propose(now_ns, request, command)

        leader = node.core.leader or number
        if leader == number:
            self.request(number, propose, answer)
        else:
            self.after(
                self.random.between(*self.faults.delay), partial(self.request, leader, propose, answer)
            )
        return command

    def read(self, number: int, key: bytes) -> int:
        """A client of this node reads there; the request."""
        node = self.nodes[number]
        process = self.recorder.process_of(("read", self.requests))
        self.recorder.invoke(process, "read", key.decode())
        floor = max(self.committed, default=0) if self.certain else 0

        def answer(outcome: Outcome) -> None:
            if isinstance(outcome, ReadAt):
                assert outcome.index >= floor, (
                    f"node {number} reads at {outcome.index}, when it was asked {floor} was applied"
                )
                node.disk.reads.append((outcome.index, process, key))
                self.answer_reads(node)
            else:
                self.recorder.fail(process)

        return self.request(number, lambda core, now_ns, request: core.read(now_ns, request), answer)

    def answer_reads(self, node: Node) -> None:
        store: Store = node.disk
        for waiting in [read for read in store.reads if read[0] <= store.state.index]:
            store.reads.remove(waiting)
            self.recorder.ok(waiting[1], store.state.values.get(waiting[2]))

    def judge(self) -> None:
        """What clients saw is linearizable."""
        report = check_history(self.recorder.history(), "register")
        assert report.valid, report.verdicts[0].explanation
