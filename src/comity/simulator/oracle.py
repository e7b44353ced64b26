"""Safety checks that observe the applied entries and the leadership of log replicas during a run.

`Environment.watch_replica` exempts keyspaces that are allowed to lose acknowledged writes.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any

from comity.node.groups.local import LocalReplica
from comity.node.groups.log.replica import LogReplica
from comity.protocols.raft import RaftCore
from comity.replica import Committed, Effects
from comity.replica.logged import Entry
from comity.simulator.errors import ViolationFound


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

    def watch(self, node: int, group: LogReplica) -> None:
        """Wrap the `take` method of a replica's core, to check the entries it applies and the terms it leads.
        Also wrap Raft's commit rule, to check its quorums.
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
                self._check_leader(node, name, core)
            return effects

        core.take = taken
        if isinstance(core, RaftCore):
            rule = core.as_leader.committable_index
            core.as_leader.committable_index = lambda: _checked_quorum(name, core, rule())  # type: ignore[method-assign]

    def check_entry(self, node: int, group: LocalReplica, index: int, entry: Committed | Entry) -> None:
        """Check that no node has committed another entry at `index`."""
        name = _name_of(group)
        found = (entry.term, blake2b(entry.payload, digest_size=12).digest())
        seen = self.committed.setdefault(name, {}).setdefault(index, found)
        self.applied_entry_count += 1
        if seen != found and not self.has_forked:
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
        if core.leader == node:
            _checked_quorum(_name_of(group), core, log.commit)
        for index in range(max(previous, log.base) + 1, log.commit + 1):
            self.check_entry(node, group, index, log.entry(index))

    def last_elected(self, group: LocalReplica) -> int:
        """Return the node that has won the group's latest election, or 0."""
        name = _name_of(group)
        return next((node for (each, _), node in reversed(self.leaders.items()) if each == name), 0)

    def _check_leader(self, node: int, name: str, core: Any) -> None:
        term = getattr(core, "term", None)
        if term is None:
            return
        leader = self.leaders.setdefault((name, term), node)
        if leader != node and not self.has_forked:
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
