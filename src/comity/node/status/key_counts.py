"""The Keyspace section of INFO: the number of keys in each database, which never waits for another node.

A replica with a log knows its count. Its leader reports that to the nodes without a replica. A group without
a log has to walk its keys, so INFO starts a DBSIZE in the background, and shows the last result.
"""

from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from comity.node.clients.session import Session
from comity.node.groups.base import GroupHandle
from comity.node.groups.internal_requests import new_session, submit
from comity.node.groups.keyed.replica import KeyedReplica
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.peer_input import PeerHandler, decoding_handler
from comity.node.groups.peers import Peers
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.replica import NEVER
from comity.security.rights import Permissions
from comity.security.visibility import may_count_keys
from comity.units import SECOND_NS

SAMPLED_KEYS = 1000
"""The number of stored values per database that leaderless replicas examine while a client waits."""
REPEAT_NS = 10 * SECOND_NS
"""The interval at which a leader repeats counts that have not changed."""
PAUSE_PER_WALK = 50
"""The pause before a group's keys are walked again, as a multiple of the last walk's duration."""


class _Count(NamedTuple):
    keys: int
    expires: int = 0
    is_known: bool = True


@dataclass(eq=False)
class KeyCounts:
    """The latest key count of each group."""

    context: NodeContext
    router: KeyRouter
    peers: Peers
    _reported: dict[int, _Count] = field(default_factory=dict)
    _next_walk_ns: dict[int, int] = field(default_factory=dict)
    _sent: dict[int, tuple[messages.KeyCountReport, int]] = field(default_factory=dict)
    """The last report to each connected peer, and when to repeat it."""

    def peer_handlers(self) -> dict[int, PeerHandler]:
        """Return the handler of each kind of message."""
        return {messages.KIND_KEY_COUNTS: decoding_handler(messages.KeyCountReport, self._on_report)}

    def _on_report(self, peer: int, number: int, report: messages.KeyCountReport) -> None:
        self._reported |= {group: _Count(*counts) for group, counts in report.counts.items()}

    def tick(self) -> None:
        """Report the counts of the logs that this node leads, and forget the groups that are gone."""
        for number in (self._reported.keys() | self._next_walk_ns.keys()) - {*self.router.owning_groups}:
            self._reported.pop(number, None)
            self._next_walk_ns.pop(number, None)
        leaders = [
            (log, log.core.members.everyone())
            for log in self.router.log_replicas()
            if log.is_leader and log.number and log not in self.router.byzantine_replicas.values()
        ]
        before, self._sent, now_ns = self._sent, {}, self.context.now_ns
        for peer in sorted(self.peers.up):
            counts = {log.number: _count_of(log)[:2] for log, nodes in leaders if peer not in nodes}
            report = messages.KeyCountReport(counts)
            if peer in before and before[peer][0] == report and now_ns < before[peer][1]:
                self._sent[peer] = before[peer]
            elif counts:
                self._sent[peer] = report, now_ns + REPEAT_NS
                self.context.send(peer, 0, messages.KIND_KEY_COUNTS, messages.encode(report))

    def info_fields(self, rights: Permissions | None) -> dict[str, object]:
        """Return a field such as `db1` for each of a user's databases that has keys.

        Groups without a log keep no count of keys with a TTL, so `expires` leaves those out. `uncounted` is
        the number of groups whose count this node does not have yet.
        """
        fields: dict[str, object] = {}
        for database, table in sorted(self.router.tables.items()):
            if not may_count_keys(rights, database):
                continue
            groups = [group for owner in table.listed_owners() for group in owner.groups]
            counts = [self._count(group, max(10, SAMPLED_KEYS // len(groups))) for group in groups]
            keys, expires = sum(each.keys for each in counts), sum(each.expires for each in counts)
            unknown = sum(not each.is_known for each in counts)
            if keys or unknown:
                uncounted = f",uncounted={unknown}" if unknown else ""
                fields[f"db{database}"] = f"keys={keys},expires={expires},avg_ttl=0{uncounted}"
        return fields

    def _count(self, group: GroupHandle, limit: int) -> _Count:
        if self.router.has_leftover_keys([group]):
            return _Count(0, is_known=False)
        if isinstance(group, LogReplicaBase):
            return _count_of(group)
        estimate = 0
        if isinstance(group, KeyedReplica):
            keys, is_exact = group.count_keys(limit)
            if is_exact and group.guarantees.replication_factor >= len(group.core.current.nodes):
                self._reported.pop(group.number, None)
                return _Count(keys or 0)
            estimate = group.last_key_count
        if not (group.has_log or group.frozen or group.closed_reason):
            self._walk(group)
        return self._reported.get(group.number, _Count(estimate, is_known=False))

    def _walk(self, group: GroupHandle) -> None:
        """Start to count the keys of a group without a log, unless that has been done recently."""
        if self.context.now_ns >= self._next_walk_ns.get(group.number, 0):
            self._next_walk_ns[group.number] = NEVER
            database = self.router.database_of(group.number)
            session = new_session(self.context, session=Session(group.level), database=database)
            done = partial(self._on_walked, group.number, self.context.now_ns)
            if error := submit(group, [[b"DBSIZE"]], done, session):
                done([error])

    def _on_walked(self, number: int, began_ns: int, replies: list[bytes]) -> None:
        now_ns, pause_ns = self.context.now_ns, SECOND_NS
        if replies[0][:1] == b":":
            self._reported[number] = _Count(int(replies[0][1:]))
            pause_ns = max(pause_ns, PAUSE_PER_WALK * (now_ns - began_ns))
        self._next_walk_ns[number] = now_ns + pause_ns


def _count_of(log: LogReplicaBase) -> _Count:
    stats = log.machine.stats()
    return _Count(stats["keys"], stats["expires"])
