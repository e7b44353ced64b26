"""Safety checks that observe the applied entries and the leadership of log replicas during a run.

A keyspace that may lose acknowledged writes is checked only with `watch_lossy`. Strict cases add `oracles`.
"""

from collections.abc import Collection, Sequence
from hashlib import blake2b
from typing import Any

from comity.node.groups.local import LocalReplica
from comity.node.groups.log.replica import LogReplica
from comity.protocols.raft import RaftCore
from comity.replica import Committed, Effects
from comity.replica.logged import Entry
from comity.simulator.errors import ViolationFound
from comity.simulator.oracles.disks import DiskOracle
from comity.simulator.oracles.history import Histories
from comity.simulator.oracles.reads import ReadOracle
from comity.simulator.oracles.replicas import ReplicaOracle


class Oracle:
    """Checks state machine safety and election safety (Raft, figure 3), including across restarts.

    `committed` maps group and index to the (term, payload digest) first applied there by any node.
    """

    def __init__(self) -> None:
        self.committed: dict[str, dict[int, tuple[int, bytes]]] = {}
        self.leaders: dict[tuple[str, int], int] = {}
        """(group name, term) -> the node that was first seen to lead in that term."""
        self.has_forked = False
        """Whether the servers have abandoned a history, so that an index or a term can have two meanings."""
        self.election_count = 0
        self.applied_entry_count = 0
        self.histories = Histories()
        self._replicas: dict[LocalReplica, ReplicaOracle] = {}
        self._stale_reads: list[ViolationFound] = []
        self._lossy_entries: dict[tuple[int, int, int], bytes] = {}
        """(group, term, index) -> the payload first applied there."""

    def abandon_history(self, outsiders: Collection[int] = ()) -> None:
        """Forget what was committed, because all nodes but `outsiders` have gone back to earlier copies."""
        self.committed.clear()
        self.leaders.clear()
        self.histories.abandon(outsiders)

    def watch_steps(self, group: LocalReplica, disk: DiskOracle) -> None:
        """Attach the `oracles` to a replica of comity's own Raft."""
        if not isinstance(group, LogReplica) or type(group.core) is not RaftCore:
            self.histories.exempt.add(group.number)  # In another history, it may be a Raft group's number.
        elif group not in self._replicas:
            self._replicas[group] = oracle = ReplicaOracle(group, group.core, disk)
            ReadOracle(group, oracle.committed_index, self._stale_reads)

    def watch_lossy(self, node: int, group: LogReplica) -> None:
        """Check a replica whose applied entries may be replaced: an index and a term still name one entry."""
        commit = group.commit

        def checked_commit(entries: Sequence[Committed]) -> None:
            for entry in entries:
                place = group.number, entry.term, entry.index
                if self._lossy_entries.setdefault(place, entry.payload) != entry.payload:
                    detail = f"{_name_of(group)}: two different entries {entry.index} have term {entry.term}"
                    raise ViolationFound("state-machine-safety", detail, node)
            commit(entries)

        vars(group).update(commit=checked_commit)

    def watch(self, node: int, group: LogReplica) -> None:
        """Wrap the `take` method of a replica's core, to check the entries it applies and the terms it leads.
        Also wrap Raft's commit rule, to check its quorums, unless `watch_steps` does that.
        """
        core: Any = group.core
        take = core.take
        name = _name_of(group)

        def taken(now_ns: int) -> Effects:
            """Take the core's effects as usual, and check them before the host executes them."""
            effects: Effects = take(now_ns)
            for entry in effects.apply:
                self.check_entry(node, group, entry.index, entry)
            if getattr(core, "leader", 0) == node:
                self._check_leader(node, group, core)
            return effects

        core.take = taken
        if isinstance(core, RaftCore) and group not in self._replicas:
            rule = core.as_leader.committable_index
            core.as_leader.committable_index = lambda: _checked_quorum(name, core, rule())  # type: ignore[method-assign]

    def check_entry(self, node: int, group: LocalReplica, index: int, entry: Committed | Entry) -> None:
        """Check that no node has committed another entry at `index`."""
        name = _name_of(group)
        found = (entry.term, blake2b(entry.payload, digest_size=12).digest())
        self.applied_entry_count += 1
        if (steps := self._replicas.get(group)) is not None:
            steps.on_applied(index, entry)
        if self.has_forked and not self._is_in_new_history(node, group):
            return
        seen = self.committed.setdefault(name, {}).setdefault(index, found)
        if seen != found:
            raise ViolationFound(
                "state-machine-safety",
                f"{name}: entry {index} has term {entry.term} on this node, but a different entry "
                f"with term {seen[0]} was already applied at that index",
                node,
            )

    def check_fast_commit(self, node: int, group: LocalReplica, core: RaftCore, previous: int) -> None:
        """Check the entries after index `previous`, which a step of the fast path has committed. A leader
        must have a quorum.
        """
        log = core.log
        if core.leader == node and group not in self._replicas:
            _checked_quorum(_name_of(group), core, log.commit)
        for index in range(max(previous, log.base) + 1, log.commit + 1):
            self.check_entry(node, group, index, log.entry(index))

    def check_reads(self) -> None:
        """Raise the violation of the first stale read, if there was one."""
        if self._stale_reads:
            raise self._stale_reads[0]

    def last_elected(self, group: LocalReplica) -> int:
        """Return the node that has won the group's latest election, or 0."""
        name = _name_of(group)
        return next((node for (each, _), node in reversed(self.leaders.items()) if each == name), 0)

    def _is_in_new_history(self, node: int, group: LocalReplica) -> bool:
        """Return whether a replica must agree with the others after a fork: it is Raft's, and went back."""
        return group in self._replicas and node not in self.histories.outsiders

    def _check_leader(self, node: int, group: LocalReplica, core: Any) -> None:
        term = getattr(core, "term", None)
        if term is None or (self.has_forked and not self._is_in_new_history(node, group)):
            return
        name = _name_of(group)
        leader = self.leaders.setdefault((name, term), node)
        if leader != node:
            raise ViolationFound(
                "election-safety", f"{name}: nodes {leader} and {node} are both leader in term {term}", node
            )
        self.election_count = len(self.leaders)


def _checked_quorum(name: str, core: RaftCore, index: int) -> int:
    """Return `index` after counting its copies as votes are counted, independently of the commit rule."""
    holders = {node for node, peer in core.followers.progress.items() if peer.match >= index}
    if not core.members.quorum(holders):
        raise ViolationFound("invariant", f"{name}: entry {index} was committed without a quorum", core.node)
    return index


def _name_of(group: LocalReplica) -> str:
    return group.name if not group.number else f"{group.name} ({group.number})"
