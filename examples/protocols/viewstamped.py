"""Viewstamped Replication: a replicated log with a rotating primary (Oki and Liskov 1988, with message names
from Liskov and Cowling 2012).

The view number determines the primary. A replica that stops hearing from the primary moves to the next view
and broadcasts the *viewstamp* (view, index) of its last entry. The new primary waits for a majority of these,
fetches the log with the highest, and starts the view with an empty entry. Reads go through the log.

    comity simulate --protocol examples/protocols/viewstamped.py
    comity simulate --protocol examples/protocols/viewstamped.py --mutants
    comity up --protocol examples/protocols/viewstamped.py --keyspace orders=viewstamped

Unlike in the papers, the view and the log are on disk, and messages wait until they are durable. So there is
no recovery protocol and no StartViewChange round. Limitations: the membership is fixed, and there are no
snapshots. The log is retained while a replica is down, and requests are rejected at `max_log_bytes`.
"""

from typing import Annotated, Any

import msgspec

from comity.replica import (
    REASON_NO_LEADER,
    REASON_NOT_LEADER,
    REASON_OVERLOADED,
    Accepted,
    Codec,
    Core,
    CoreContext,
    Effects,
    Members,
    Outcome,
    Protocol,
    ReadAt,
    Record,
    Recovered,
    Refused,
    Reply,
)
from comity.replica.guarantees import of_majorities
from comity.replica.logged.durability import DebugTrail, DurabilityTracker
from comity.replica.logged.durable import DurableLog
from comity.replica.logged.messages import COMMAND, NOOP, Entry, Natural
from comity.replica.logged.recovery import Appended, Base, LogRecovery
from comity.replica.sim_profiles import DiagramStyle
from comity.simulator.mutants import Mutant, plans

PATIENCE = 10
"""A replica starts a view change after this many ticks without a message from the primary."""
STATE_BYTES = 256 << 10
"""The approximate maximum size of one NewState message."""


class Options(msgspec.Struct, frozen=True):
    tick_ns: Annotated[int, msgspec.Meta(ge=1_000_000)] = 50_000_000
    max_log_bytes: Annotated[int, msgspec.Meta(ge=64 << 20)] = 256 << 20


class Message(msgspec.Struct, frozen=True, array_like=True, tag=True):
    view: Natural


class Prepare(Message, frozen=True):
    """Replicates entries. Without entries it is the paper's Commit, and the first one in a view is
    StartView.
    """

    after: Natural
    entries: list[Entry]
    commit: Natural
    saved_by_all: Natural


class PrepareOk(Message, frozen=True):
    last: Natural
    saved: Natural


class DoViewChange(Message, frozen=True):
    viewstamp: tuple[Natural, Natural]


class GetState(Message, frozen=True):
    after: Natural


class NewState(Message, frozen=True):
    after: Natural
    entries: list[Entry]


class Read(Message, frozen=True):
    mark: bytes


class Viewstamped(Core):
    def __init__(self, context: CoreContext, options: Options, recovered: Recovered) -> None:
        super().__init__()
        self.context, self.options, self.node = context, options, context.node
        self.nodes = context.members.voters
        self.majority = len(self.nodes) // 2 + 1
        self.life = context.stream("life").word().to_bytes(8)
        replay = LogRecovery()
        decode = msgspec.msgpack.Decoder(Appended | Base | int).decode
        self.term: int = max(replay.read(recovered, decode, "viewstamped"), default=1)
        """The view number. It is named `term` so that the simulator checks that no view has two primaries."""
        self.disk = DurabilityTracker(self.effects, DebugTrail(f"viewstamped replica {self.node}"))
        self.log = DurableLog(replay.log, recovered.applied, replay.recorded[0], self.disk)
        self.committed = recovered.applied
        self.saved = dict.fromkeys(self.nodes, 0)
        """The index up to which each replica's state is durable. It never needs those entries again."""
        self.saved_by_all = 0
        self.forget_view()

    def forget_view(self) -> None:
        self.viewstamps: dict[int, tuple[int, int]] = {}
        self.prepared = dict.fromkeys(self.nodes, 0)
        self.source = 0
        """The replica whose log this view adopts. The local log equals it up to `log.matched`."""
        self.log.matched = self.log.last if self.leader else self.log.commit
        self.silent_ticks, self.fetching = 0, False

    @property
    def primary(self) -> int:
        return self.nodes[(self.term - 1) % len(self.nodes)]

    @property
    def leader(self) -> int:
        """The primary, once the log has the entry that started the view (the paper's normal status), and else
        0.
        """
        return self.primary if self.log.last_term == self.term else 0

    def tell_all(self, message: Message) -> None:
        for node in self.nodes:
            if node != self.node:
                self.disk.send_durable(node, message)

    def receive(self, now_ns: int, sender: int, message: Message) -> None:
        if sender not in self.nodes or message.view < self.term:
            return
        if message.view > self.term:
            self.change_view(message.view)
        log, leads = self.log, self.leader == self.node
        match message:
            case Prepare(_, after, entries, commit, saved_by_all) if sender == self.primary:
                self.source, self.silent_ticks, self.saved_by_all = sender, 0, saved_by_all
                self.committed = max(self.committed, commit)
                self.take_over(after, entries)
            case PrepareOk(_, last, saved) if leads and last <= log.last:
                self.prepared[sender], self.saved[sender] = max(self.prepared[sender], last), saved
            case DoViewChange(_, viewstamp):
                self.viewstamps[sender] = viewstamp
            case GetState(_, after) if log.base <= after < log.last:
                entries, _ = log.slice(after + 1, log.last, STATE_BYTES)
                self.disk.send_durable(sender, NewState(self.term, after, entries))
            case NewState(_, after, entries) if sender == self.source and not leads:
                self.silent_ticks, self.fetching = 0, False
                self.take_over(after, entries)
            case Read(_, mark):
                self.request(NOOP, mark)

    def take(self, now_ns: int) -> Effects:
        """Finish an event-loop iteration: start the view, commit and apply as needed, and return
        the effects.
        """
        if self.primary == self.node and not self.leader:
            self.start_view()
        if self.leader == self.node:
            self.commit()
        self.apply()
        taken = super().take(now_ns)
        self.disk.effects = self.effects
        return taken

    # -- normal operation

    def propose(self, now_ns: int, request: int, payload: bytes) -> None:
        self.effects.reply.append(Reply(request, self.request(COMMAND, payload)))

    def read(self, now_ns: int, request: int) -> None:
        """Append a marker entry for a read. Every write acknowledged so far precedes it in the log."""
        mark = self.life + request.to_bytes(8)
        if self.leader == self.node:
            self.request(NOOP, mark)
        elif self.leader:
            self.disk.send_durable(self.leader, Read(self.term, mark))
        else:
            self.effects.reply.append(Reply(request, Refused(REASON_NO_LEADER)))

    def request(self, kind: int, payload: bytes) -> Outcome:
        if self.leader != self.node:
            return Refused(REASON_NOT_LEADER, leader=self.leader)
        if self.log.size_bytes > self.options.max_log_bytes:
            return Refused(REASON_OVERLOADED, "the log is full of what a replica lacks")
        self.prepare(Entry(self.term, kind, payload))
        return Accepted(self.log.last)

    def prepare(self, *entries: Entry) -> None:
        self.tell_all(Prepare(self.term, self.log.last, list(entries), self.committed, self.saved_by_all))
        if entries:
            self.log.write(list(entries))
            self.log.matched = self.log.last

    def take_over(self, after: int, entries: list[Entry]) -> None:
        """Append the source's entries. Replace local ones only where they conflict, as they may be
        acknowledged.
        """
        if after > self.log.matched:
            self.fetch()
            return
        self.log.take_over(after, entries)
        self.log.matched = max(self.log.matched, after + len(entries))
        if self.source == self.primary:
            self.disk.send_durable(self.source, PrepareOk(self.term, self.log.matched, self.saved[self.node]))

    def fetch(self) -> None:
        if not self.fetching:
            self.fetching = True
            self.disk.send_durable(self.source, GetState(self.term, self.log.matched))

    def commit(self) -> None:
        """Commit by majority, but only an entry of this view: it outranks anything that other replicas may
        hold.
        """
        self.prepared[self.node] = self.log.durable
        self.saved_by_all = min(self.saved.values())
        index = sorted(self.prepared.values())[-self.majority]
        if index > self.committed and self.log.term(index) == self.term:
            self.committed = index
            self.prepare()

    def apply(self) -> None:
        """Apply only locally durable entries. Otherwise, a crash could leave the state ahead of the log."""
        index = min(self.committed, self.log.matched, self.log.durable)
        if index > self.log.commit:
            self.log.commit_to(index)
        for entry in self.effects.apply:
            if entry.kind == NOOP and entry.payload.startswith(self.life):
                self.effects.reply.append(Reply(int.from_bytes(entry.payload[8:]), ReadAt(entry.index)))

    # -- view changes

    def change_view(self, view: int) -> None:
        self.term = view
        self.disk.write(Record(0, msgspec.msgpack.encode(view)))
        self.forget_view()
        self.tell_all(DoViewChange(view, self.end))

    def start_view(self) -> None:
        self.viewstamps[self.node] = self.end
        if len(self.viewstamps) >= self.majority:
            self.source = self.source or self.most_recent()
            if self.end >= self.viewstamps[self.source]:
                self.prepare(Entry(self.term, NOOP, b""))
            else:
                self.fetch()

    def most_recent(self) -> int:
        """Return the replica with the highest viewstamp. Within a majority, it has every committed entry."""
        return max(self.viewstamps, key=lambda node: (self.viewstamps[node], node))

    # -- time and disk

    def start(self, now_ns: int) -> None:
        self.deadline_ns = now_ns

    def wake(self, now_ns: int) -> None:
        if now_ns < self.deadline_ns:
            return
        self.deadline_ns, self.fetching = now_ns + self.options.tick_ns, False
        needless = min(self.saved_by_all, self.saved[self.node])
        self.log.shorten(needless, needless, 0, self.options.max_log_bytes)
        if self.leader == self.node:
            self.prepare()
            return
        self.silent_ticks += 1
        if self.silent_ticks > PATIENCE:
            self.change_view(self.term + 1)
        elif not self.leader:
            self.tell_all(DoViewChange(self.term, self.end))

    def persisted(self, now_ns: int, records: int) -> None:
        self.log.persisted(records)

    def compact(self, now_ns: int, index: int) -> None:
        self.saved[self.node] = index

    def compaction_index(self) -> int:
        return self.log.compacted

    def checkpoint(self) -> list[Record]:
        return [Record(0, msgspec.msgpack.encode(self.term)), *self.log.checkpoint()]

    # -- the rest of the core interface

    @property
    def members(self) -> Members:
        return self.context.members

    @property
    def end(self) -> tuple[int, int]:
        return self.log.last_term, self.log.last

    def check(self) -> None:
        if flaw := self.log.flaw():
            raise self.disk.history.broken(flaw)

    def status(self) -> dict[str, Any]:
        return {
            "role": "primary" if self.leader == self.node else "backup" if self.leader else "view-change",
            "term": self.term,
            "leader": self.leader,
            "commit": self.log.commit,
            "last": self.log.last,
        }


PROTOCOL = Protocol(
    name="viewstamped",
    summary="a log whose replicas take turns as primary (Viewstamped Replication)",
    options=Options,
    codec=Codec.of(Prepare | PrepareOk | DoViewChange | GetState | NewState | Read),
    build=Viewstamped,
    promise=lambda options, replicas: of_majorities(
        replicas, round_trips=(1, 2), log=True, failover_ns=(PATIENCE + 1) * options.tick_ns * (replicas // 2)
    ),
)

DRAWN = (
    DiagramStyle("view change", "#c2255c", ("DoViewChange",)),
    DiagramStyle("state", "#7048e8", ("GetState", "NewState")),
    DiagramStyle("prepare", "#1c7ed6", ("Prepare", "PrepareOk")),
)

MUTANTS = (
    Mutant(
        name="viewstamped-keeps-own-log",
        wrong="a new primary starts its view with its own log",
        rule="it takes the most recent log of a majority (Liskov and Cowling 2012, 4.2)",
        replacements=((Viewstamped, "most_recent", lambda core: core.node),),
        plan=plans.world(plans.quick(), plans.often("isolate crash", 500, 300, 900)),
        nodes=3,
        duration_ms=3000,
    ),
)
