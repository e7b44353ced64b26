"""A test cluster for log-replicated protocols, with a WAL, a state machine, snapshots and a client
history.
"""

from collections.abc import Iterable
from functools import partial
from typing import Any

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


class State(msgspec.Struct):
    """A state machine that applies commands such as b"key=5" to integer registers."""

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
    """The log and state machine of one node incarnation, each with its durable part."""

    def __init__(self, records: Iterable[Record] = (), saved: State | None = None) -> None:
        self.records = list(records)
        self.unsynced: list[Record] = []
        self.written = self.synced = 0
        """The number of records written and synced in this incarnation."""
        self.saved = saved or State()
        """The durable copy of the state machine, which survives a crash."""
        self.state = self.saved.copy()
        self.staged: list[SnapshotChunk] = []
        self.writes: dict[bytes, int] = {}
        """Command -> the client process waiting for it to be applied on this node."""
        self.reads: list[tuple[int, int, bytes]] = []
        """Reads waiting for an index to be applied, as (index, process, key)."""

    def write(self, effects: Effects) -> bool:
        """Buffer the records in `effects`; return whether there were any."""
        self.unsynced += effects.write
        self.written += len(effects.write)
        return bool(effects.write)

    def sync(self, written: int) -> None:
        """Make the first `written` records durable."""
        count = written - self.synced
        self.records += self.unsynced[:count]
        del self.unsynced[:count]
        self.synced = written

    def after_crash(self, keep: int) -> Store:
        """Return the store after a crash in which the first `keep` unsynced records reached the disk."""
        return Store([*self.records, *self.unsynced[:keep]], self.saved)

    def recovered(self) -> Recovered:
        """Return the durable state from which a core starts."""
        saved = self.saved
        return Recovered(
            records=tuple(self.records),
            applied=saved.index,
            applied_term=saved.term,
            members=saved.members,
        )

    def chunk(self, request: SnapshotRead) -> SnapshotChunk | None:
        """Return the requested chunk of the durable state, or None if that snapshot is unavailable."""
        state = self.saved
        if state.index == 0 or request.snapshot not in {0, state.index}:
            return None
        first = int(request.cursor or b"0")
        after = first + CHUNK_COMMANDS
        following = b"%d" % after if after < len(state.commands) else b""
        data = msgspec.msgpack.encode(state.commands[first:after])
        return SnapshotChunk(state.index, state.term, state.members, request.cursor, following, data)

    def stage(self, chunk: SnapshotChunk) -> bool:
        """Stage a received snapshot chunk; return whether it was the last."""
        if not chunk.cursor:
            self.staged = []
        assert not self.staged or self.staged[-1].next_cursor == chunk.cursor, "a chunk is missing"
        self.staged.append(chunk)
        return not chunk.next_cursor

    def install(self) -> int:
        """Replace the state machine with the staged snapshot and return its index."""
        last = self.staged[-1]
        self.state = State(last.index, last.term, last.members)
        for part in self.staged:
            for command in msgspec.msgpack.decode(part.data, type=list[bytes]):
                self.state.run(command)
        self.saved = self.state.copy()
        return last.index


class Cluster[C: Core](cluster.Cluster[C]):
    """A log-replicated group whose views the test supplies.

    With `drift`, clock rates differ as much as the options allow. The cluster asserts that no two nodes apply
    different entries at one index, and that no read index is below the highest index applied when the read
    began.
    """

    empty_disk = Store
    faults = cluster.Faults(delay=(MS // 20, 2 * MS), slow_delay=(2 * MS, 1500 * MS), sync=(MS // 10, 2 * MS))

    def __init__(self, *arguments: Any, drift: bool = False, **named: Any) -> None:
        self.drift = drift
        self.recorder = Recorder()
        self.committed: dict[int, tuple[int, int, bytes]] = {}
        self.acknowledged: list[bytes] = []
        self.snapshots = self.lowered = 0
        """The number of snapshots installed, and how many of them rolled back applied entries."""
        super().__init__(*arguments, **named)

    @property
    def commits_are_final(self) -> bool:
        """Whether committed entries are guaranteed never to be rolled back."""
        return True

    # -- nodes

    def set_clocks(self, node: Node) -> None:
        node.ahead_ns = self.random.below(1000) * SECOND
        if self.drift:
            node.rate_ppm = self.random.pick([-1, -1, 0, 1, 1]) * self.options.clock_drift_ppm

    def build(self, node: Node, context: CoreContext) -> C:
        made: C = self.make(context, self.options, node.disk.recovered())
        return made

    def view_at_start(self, number: int) -> View:
        """Return an empty view after a restart: the core must recover its view from disk."""
        return View(0, ()) if self.nodes[number].incarnation else self.latest

    def restart(self, number: int) -> None:
        super().restart(number)
        node = self.nodes[number]
        if node.incarnation:
            self.after(self.random.below(200 * MS), partial(self.deliver_view, number, node.view))

    def flush(self, number: int) -> None:
        """Make the state machine durable and let the core compact its log."""
        node = self.nodes[number]
        if node.alive and not node.core.incoming.installing:
            store: Store = node.disk
            store.saved = store.state.copy()
            self.notify(node, node.incarnation, lambda core, now_ns: core.compact(now_ns, store.saved.index))

    # -- effects

    def execute_effects(self, node: Node, effects: Effects) -> None:
        for entry in effects.apply:
            self.apply(node, entry)
        for request in effects.snapshot:
            self.after(MS, partial(self.notify, node, node.incarnation, partial(self.serve, node, request)))

    def apply(self, node: Node, entry: Committed) -> None:
        store: Store = node.disk
        store.state.apply(entry)
        facts = (entry.term, entry.kind, entry.payload)
        same = self.committed.setdefault(entry.index, facts)
        assert same == facts or not self.commits_are_final, (
            f"node {node.number} applied another entry {entry.index}"
        )
        process = store.writes.pop(entry.payload, None)
        if process is not None:
            self.acknowledged.append(entry.payload)
            self.recorder.ok(process)
        self.answer_reads(node)

    def serve(self, node: Node, request: SnapshotRead | SnapshotWrite, core: Core, now_ns: int) -> None:
        """Read or stage one snapshot chunk for the core."""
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
        """Propose a command; return a list to which the outcome will be appended."""
        outcomes: list[Outcome] = []
        self.request(
            number, lambda core, now_ns, request: core.propose(now_ns, request, command), outcomes.append
        )
        return outcomes

    def ask(self, number: int) -> list[Outcome]:
        """Request a read index; return a list to which the outcome will be appended."""
        outcomes: list[Outcome] = []
        self.request(number, lambda core, now_ns, request: core.read(now_ns, request), outcomes.append)
        return outcomes

    def write(self, number: int, key: bytes) -> bytes:
        """Write a unique value through this node and return the command.

        The node forwards the proposal to the leader and acknowledges it once it has applied the entry itself.
        """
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
        """Start a client read on this node and return the request ID."""
        node = self.nodes[number]
        process = self.recorder.process_of(("read", self.requests))
        self.recorder.invoke(process, "read", key.decode())
        floor = max(self.committed, default=0) if self.commits_are_final else 0

        def answer(outcome: Outcome) -> None:
            if isinstance(outcome, ReadAt):
                assert outcome.index >= floor, (
                    f"node {number} reads at {outcome.index}, but {floor} was applied before the read"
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

    def verify(self) -> None:
        """Assert that the client history is linearizable."""
        report = check_history(self.recorder.history(), "register")
        assert not report.verdicts, report.explanation
