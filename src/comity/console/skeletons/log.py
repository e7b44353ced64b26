"""skeleton: a log that is written to all replicas, and read at any one.

The lowest-numbered replica leads for ever. An entry is committed when every replica has it on disk. That is
linearizable under every fault, but nothing is written while any replica is away. Majorities and a change of
the leader are left to you: docs/verifying/writing-a-protocol.md says what to mind then.
"""

from typing import Any

import msgspec

from comity import replica
from comity.replica import Accepted, Committed, EntryKind, ReadAt, Record, Refused, Reply, Send
from comity.replica.trials import Drawn, Trial
from comity.simulator.mutants import Mutant, plans

TICK_NS = 50_000_000
WINDOW = 16
"""So many entries may wait for their commit."""


class Options(msgspec.Struct, frozen=True):
    """Each field, with a default, is an OPTION of KEYSPACE CREATE."""


class Entry(msgspec.Struct, frozen=True, tag=True):
    index: int
    payload: bytes


class Stored(msgspec.Struct, frozen=True, tag=True):
    index: int


class Commit(msgspec.Struct, frozen=True, tag=True):
    index: int


class Replica(replica.Core):
    def __init__(self, context: replica.CoreContext, options: Options, recovered: replica.Recovered) -> None:
        super().__init__()
        self.context, self.node = context, context.node
        self.peers = [node for node in context.members.voters if node != self.node]
        # The state has all up to `applied`. Of those records any number may be left, or none.
        self.commit = self.compacted = recovered.applied
        self.log = {record.index: record.data for record in recovered.records if record.index > self.commit}
        self.last = self.last_at_start = max(self.log, default=self.commit)
        self.stored = {**dict.fromkeys(self.peers, self.commit), self.node: self.last}

    @property
    def leader(self) -> int:
        return min(self.members.voters)

    @property
    def members(self) -> replica.Members:
        return self.context.members

    def propose(self, now_ns: int, request: int, payload: bytes) -> None:
        outcome: replica.Outcome
        if self.node != self.leader:
            outcome = Refused(replica.REASON_NOT_LEADER, leader=self.leader)
        elif len(self.log) >= WINDOW:
            outcome = Refused(replica.REASON_OVERLOADED)
        else:
            self.append(payload)
            self.replicate(self.last)
            outcome = Accepted(self.last)
        self.effects.reply.append(Reply(request, outcome))

    def read(self, now_ns: int, request: int) -> None:
        self.effects.reply.append(Reply(request, ReadAt(self.read_index())))

    def read_index(self) -> int:
        """Whatever was acknowledged anywhere is in this log, though word of its commit may not have come."""
        return self.last

    def receive(self, now_ns: int, sender: int, message: Entry | Stored | Commit) -> None:
        match message:
            case Entry(index, payload) if sender == self.leader:
                if index == self.last + 1:
                    self.append(payload)
                self.effects.send_durable.append(Send(sender, Stored(self.last)))
            case Stored(index) if sender in self.peers:
                self.count(sender, index)
            case Commit(index) if sender == self.leader:
                self.apply(index)

    def append(self, payload: bytes) -> None:
        self.last += 1
        self.log[self.last] = payload
        self.effects.write.append(Record(self.last, payload))

    def replicate(self, index: int) -> None:
        """Not in `send`: a leader that forgot an entry in a crash would give its index to another."""
        entry = Entry(index, self.log[index])
        self.effects.send_durable += [Send(peer, entry) for peer in self.peers if self.stored[peer] < index]

    def persisted(self, now_ns: int, records: int) -> None:
        """The sum is an index only as long as each record is an entry, and no entry is ever replaced."""
        self.count(self.node, self.last_at_start + records)

    def count(self, node: int, index: int) -> None:
        self.stored[node] = max(self.stored[node], index)
        if self.node == self.leader and (everywhere := min(self.stored.values())) > self.commit:
            self.apply(everywhere)
            self.effects.send += [Send(peer, Commit(self.commit)) for peer in self.peers]

    def apply(self, index: int) -> None:
        while self.commit < min(index, self.last):
            self.commit += 1
            self.effects.apply.append(Committed(self.commit, 1, EntryKind.COMMAND, self.log.pop(self.commit)))

    def start(self, now_ns: int) -> None:
        if self.node == self.leader:
            self.deadline_ns = now_ns
            self.count(self.node, self.last)

    def wake(self, now_ns: int) -> None:
        """Any message may be lost, so the leader says everything again."""
        if now_ns >= self.deadline_ns:
            self.deadline_ns = now_ns + TICK_NS
            self.effects.send += [Send(peer, Commit(self.commit)) for peer in self.peers]
            for index in self.log:
                self.replicate(index)

    def compact(self, now_ns: int, index: int) -> None:
        """Every replica has what is committed, so none will ask for it."""
        self.compacted = index

    def compaction_index(self) -> int:
        return self.compacted

    def checkpoint(self) -> list[Record]:
        """A term and a vote would belong here."""
        return []

    def check(self) -> None:
        if len(self.log) != self.last - self.commit:
            raise replica.InvariantBroken(f"entries are missing between {self.commit} and {self.last}")

    def status(self) -> dict[str, Any]:
        role = "leader" if self.node == self.leader else "follower"
        return {"role": role, "term": 1, "leader": self.leader, "commit": self.commit, "last": self.last}


PROTOCOL = replica.Protocol(
    name="skeleton",
    summary="one fixed leader, and every replica must store",
    options=Options,
    codec=replica.Codec.of(Entry | Stored | Commit),
    build=Replica,
)

TRIALS = (Trial(spares=False),)  # Take `spares` out once it goes on without a replica.

DRAWN = (Drawn("entry", "#1c7ed6", ("Entry", "Stored")), Drawn("commit", "#adb5bd", ("Commit",)))

MUTANTS = (
    Mutant(
        name="skeleton-reads-at-commit",
        wrong="a follower reads at the last commit that it has heard of",
        rule="a read sees every write that was acknowledged before it began",
        replacements=((Replica, "read_index", lambda core: core.commit),),
        plan=plans.lossy,
        nodes=3,
        duration_ms=2000,
        per_second=150,
    ),
)
