"""Checks of the steps at which a Raft replica decides something. Sections are those of the Raft paper."""

from typing import NoReturn

from comity.node.groups.log.replica import LogReplica
from comity.protocols.raft import RaftCore
from comity.protocols.raft.messages import RequestVote
from comity.replica import Committed, Members, decode_members
from comity.replica.logged import MEMBERS, Entry
from comity.simulator.errors import ViolationFound
from comity.simulator.oracles.disks import DiskOracle
from comity.simulator.oracles.history import GroupHistory, LeaderLog, is_quorum


class ReplicaOracle:
    """Wraps the deciding methods of one replica that has just been created."""

    def __init__(self, replica: LogReplica, core: RaftCore, disk: DiskOracle) -> None:
        self._replica, self._core, self._log, self._disk = replica, core, core.log, disk
        self._history = disk.histories.groups.setdefault(replica.number, GroupHistory())
        self._stored = disk.log_of(replica.number)
        leader = core.as_leader
        self._request_vote, self._begin = core.handlers[RequestVote], leader.begin
        self._committable_index, self._append_members = leader.committable_index, leader.append_members
        self._snapshot_installed = replica.on_snapshot_installed
        core.handlers[RequestVote] = self._on_vote_request
        vars(leader).update(
            begin=self._on_elected, committable_index=self._on_commit_rule, append_members=self._on_change
        )
        vars(replica).update(on_snapshot_installed=self._on_snapshot)
        disk.check_recovered(replica.number, core, replica.machine.applied, replica.machine.applied_term)
        self._check_members()

    @property
    def _is_bound(self) -> bool:
        return self._disk.node not in self._disk.histories.outsiders

    def committed_index(self) -> int:
        """Return the highest index that a leader has committed in this replica's history."""
        return self._history.committed if self._is_bound else 0

    def _fail(self, kind: str, what: str) -> NoReturn:
        raise ViolationFound(kind, f"{self._replica.name}: {what}", self._disk.node)

    # -- elections (5.2, 5.4.1)

    def _on_vote_request(self, now_ns: int, sender: int, request: RequestVote) -> None:
        core, log = self._core, self._log
        before = core.term, core.vote
        self._request_vote(now_ns, sender, request)
        has_voted = before != (core.term, core.vote) == (request.term, sender)
        if has_voted and (request.last_term, request.last_index) < (log.last_term, log.last):
            self._fail("election-safety", f"it votes for node {sender}, whose log is behind its own")

    def _on_elected(self, now_ns: int) -> None:
        core, log, history, stored = self._core, self._log, self._history, self._stored
        self._check_members()
        voters = history.voters.get((core.term, core.node), set())
        if self._disk.counts and (stored.term, stored.vote) == (core.term, core.node):
            voters = voters | {core.node}
        if not is_quorum(core.members, voters):
            self._fail("election-safety", f"it leads term {core.term} with the votes of {sorted(voters)}")
        if self._is_bound:
            own = LeaderLog(core.term, log.base, [entry.term for entry in log.entries])
            for term, index in history.commits.items():
                if term < core.term and own.term_at(index) not in (term, None):
                    self._fail(
                        "election-safety", f"it leads term {core.term} without committed entry {index}"
                    )
            history.leader_logs[core.term] = own
        self._begin(now_ns)

    # -- commits (5.3, 5.4.2)

    def _on_commit_rule(self) -> int:
        if not (index := self._committable_index()):
            return 0
        core, history, term = self._core, self._history, self._core.term
        if self._log.term(index) != term:
            self._fail("commit", f"entry {index} of an earlier term is committed by counting its copies")
        holders = {node for node, last in history.acknowledged.get(term, {}).items() if last >= index}
        if self._stored.term_at(index) == term and self._disk.counts:
            holders.add(core.node)
        if not is_quorum(core.members, holders):
            self._fail("commit", f"entry {index} is committed, but is durable only on {sorted(holders)}")
        history.ever_committed = max(history.ever_committed, index)
        if self._is_bound:
            history.commits[term], history.committed = index, max(history.committed, index)
        return index

    def on_applied(self, index: int, entry: Committed | Entry) -> None:
        """Check an entry that the replica takes for committed."""
        history = self._history
        if index > history.ever_committed:
            self._fail("commit", f"entry {index} is applied, but no leader has committed it")
        if entry.kind == MEMBERS and history.memberships is not None:
            history.memberships[index] = entry.payload
            self._check_members()

    # -- membership (6)

    def _on_change(self, now_ns: int, new: Members) -> None:
        log, old = self._log, self._core.members
        self._check_members()
        if log.term(log.commit) != self._core.term:
            self._fail("membership", "a leader changes the members before it has committed in its term")
        if any(entry.kind == MEMBERS for entry in log.entries[log.commit - log.base :]):
            self._fail("membership", "the members change before the previous change is committed")
        keeps_voters = new.voters == old.voters and new.outgoing in ((), old.outgoing)
        if not keeps_voters and (old.outgoing or new.outgoing != old.voters):
            self._fail("membership", f"the quorums of voters {old.voters} and {new.voters} need not overlap")
        self._append_members(now_ns, new)
        self._check_members()

    def _check_members(self) -> None:
        """Check that the replica uses the last membership of its log, including the compacted part."""
        log, committed = self._log, self._history.memberships or {}
        payloads = [committed[index] for index in sorted(committed) if index <= log.base]
        payloads += [entry.payload for entry in log.entries if entry.kind == MEMBERS]
        if payloads and (expected := decode_members(payloads[-1])) != self._core.members:
            self._fail("membership", f"it uses {self._core.members}, but its log says {expected}")

    # -- snapshots (7)

    def _on_snapshot(self, index: int, now_ns: int, replaces: bool = False) -> None:
        machine, log, history = self._replica.machine, self._log, self._history
        if index < log.commit:
            self._fail("commit", f"snapshot {index} takes the replica back from entry {log.commit}")
        term = history.committed_term_at(index) if self._is_bound else None
        if index > history.ever_committed or term not in (machine.applied_term, None):
            self._fail("commit", f"snapshot {index} of term {machine.applied_term} is not committed")
        self._snapshot_installed(index, now_ns, replaces)
        if (log.base, log.base_term) != (machine.applied, machine.applied_term) or log.commit != log.base:
            self._fail("commit", f"the log does not continue from snapshot {machine.applied}")
        self._check_members()
