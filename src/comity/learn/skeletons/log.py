"""skeleton: a log that is written to all replicas and read from any one.

The replica with the lowest node ID is always the leader. An entry is committed when every replica has it on
disk. The protocol is linearizable under all faults, but writes stop while any replica is down. To add
majority quorums and leader election, see `comity manual verifying/writing-a-protocol`.
"""

from typing import Any

import msgspec

from comity import replica
from comity.replica import Accepted, Committed, EntryKind, ReadAt, Record, Refused, Reply, Send
from comity.replica.sim_profiles import DiagramStyle, SimProfile
from comity.simulator.mutants import Mutant, plans

TICK_NS = 50_000_000
WINDOW = 16
"""Maximum number of uncommitted entries."""


class Options(msgspec.Struct, frozen=True):
    """Each field needs a default and becomes an OPTION of KEYSPACE CREATE."""


class Entry(msgspec.Struct, frozen=True, tag=True):
    index: int
    payload: bytes


class Stored(msgspec.Struct, frozen=True, tag=True):
    """A follower's acknowledgement that its log is durable up to `index`."""

    index: int


class Commit(msgspec.Struct, frozen=True, tag=True):
    index: int


class Replica(replica.Core):
    def __init__(self, context: replica.CoreContext, options: Options, recovered: replica.Recovered) -> None:
        super().__init__()
        self.context, self.node = context, context.node
        self.peers = [node for node in context.members.voters if node != self.node]
        # The state includes every entry up to `applied`. Their records may or may not still exist.
        self.commit = self.compacted = recovered.applied
        self.log = {record.index: record.data for record in recovered.records if record.index > self.commit}
        self.last = self.last_at_start = max(self.log, default=self.commit)
        self.stored = {**dict.fromkeys(self.peers, self.commit), self.node: self.last}
        """For each replica, the highest index that it is known to have on disk."""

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
        """Every acknowledged write is in this log, even if its Commit message has not arrived yet."""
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
        """Use `send_durable`: a leader that lost a sent entry in a crash would reuse its index."""
        entry = Entry(index, self.log[index])
        self.effects.send_durable += [Send(peer, entry) for peer in self.peers if self.stored[peer] < index]

    def persisted(self, now_ns: int, records: int) -> None:
        """The sum is a log index only because every record is an entry and no entry is replaced."""
        self.count(self.node, self.last_at_start + records)

    def count(self, node: int, index: int) -> None:
        """Record that `node` has stored the log up to `index`. The leader commits what all have stored."""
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
        """Any message may be lost, so the leader resends its commit index and pending entries."""
        if now_ns >= self.deadline_ns:
            self.deadline_ns = now_ns + TICK_NS
            self.effects.send += [Send(peer, Commit(self.commit)) for peer in self.peers]
            for index in self.log:
                self.replicate(index)

    def compact(self, now_ns: int, index: int) -> None:
        """Every replica has all committed entries, so they can be discarded."""
        self.compacted = index

    def compaction_index(self) -> int:
        return self.compacted

    def checkpoint(self) -> list[Record]:
        """Return records that must survive compaction, such as a term and a vote."""
        return []

    def check(self) -> None:
        if len(self.log) != self.last - self.commit:
            raise replica.InvariantBroken(f"entries are missing between {self.commit} and {self.last}")

    def status(self) -> dict[str, Any]:
        role = "leader" if self.node == self.leader else "follower"
        return {"role": role, "term": 1, "leader": self.leader, "commit": self.commit, "last": self.last}


PROTOCOL = replica.Protocol(
    name="skeleton",
    summary="a fixed leader that writes to every replica",
    options=Options,
    codec=replica.Codec.of(Entry | Stored | Commit),
    build=Replica,
)

TRIALS = (SimProfile(spares=False),)  # Remove `spares` once it tolerates a lost replica.

DRAWN = (
    DiagramStyle("entry", "#1c7ed6", ("Entry", "Stored")),
    DiagramStyle("commit", "#adb5bd", ("Commit",)),
)

MUTANTS = (
    Mutant(
        name="skeleton-reads-at-commit",
        wrong="a follower reads at its own commit index, which may be stale",
        rule="a read sees every write that was acknowledged before it began",
        replacements=((Replica, "read_index", lambda core: core.commit),),
        plan=plans.lossy,
        nodes=3,
        duration_ms=2000,
        per_second=150,
    ),
)
