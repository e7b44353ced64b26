"""Schedules the probes of all keyspaces at a given rate, and reports their verdicts to the nodes."""

import json
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from comity.formats.keyspace_names import is_database_keyspace
from comity.ops.node_status import NodeStatus, NoNodeReachableError, keyspaces_by_database, query_members
from comity.ops.probe.activity import ActivityMonitor
from comity.ops.probe.keyspace import KeyspaceProbe
from comity.ops.probe.sessions import DefiniteFailureError, IndeterminateError, Session, connect_as_probe

REFRESH_INTERVAL_S = 5.0
"""The interval between queries for the cluster's nodes and keyspaces."""
REPORT_INTERVAL_S = 2.0
"""The minimum interval between two reports of a keyspace's verdict to the nodes."""
MAX_IDLE_ROUND_S = 30.0
"""The idle rate never stretches a round over all keyspaces beyond this time. The dashboard marks a verdict as
old after a minute.
"""
MAX_SLEEP_S = 1.0
"""The longest sleep in one call of `ProbeRunner.step`, so that the caller can stop in time."""


def _sessions(seen: Sequence[NodeStatus], known: Sequence[Session]) -> list[Session]:
    """Return a session for each cluster member that has a Redis address, reusing those in `known`."""
    at = {(session.node, session.address): session for session in known}
    members = [(each.node, each.redis) for each in seen if each.redis]
    return [at.get(member) or Session(*member) for member in members]


class ProbeRunner:
    """Probes the keyspaces in round-robin order, at about `rate` operations per second.

    `only` names the keyspaces to probe, or is empty for all. Histories with a violation are saved in the
    directory `keep`. A lower `idle_rate` replaces `rate` while the cluster is idle (see `ActivityMonitor`).
    The constructor raises `ValueError` for an invalid URL, and `NoNodeReachableError` if no node responds.
    """

    def __init__(
        self,
        url: str,
        rate: float,
        only: Sequence[str],
        keep: Path,
        on_violation: Callable[[KeyspaceProbe], None],
        idle_rate: float | None = None,
    ) -> None:
        self.url = url
        self.rate = rate
        self.idle_rate = idle_rate or rate
        self.only_keyspaces = only
        self.history_directory = keep
        self.on_violation = on_violation
        self._members = query_members(url, connect_as_probe)
        """The statuses from the latest query, or an empty list if no node responded."""
        self.nodes = _sessions(self._members, [])
        """A session with each member, in database 0."""
        self.violations = 0
        self.probes: dict[str, KeyspaceProbe] = {}
        self._database_by_keyspace: dict[str, int] = {}
        self._database_sessions: dict[tuple[int, str, int], Session] = {}
        """The sessions in databases other than 0, by node ID, address and database."""
        self._pool = ThreadPoolExecutor(4)
        self._refreshed_s = float("-inf")
        self._reported_s: dict[str, float] = {}
        self._remaining_probes: list[KeyspaceProbe] = []
        """The probes that have not had their turn in the current round."""
        self._activity = ActivityMonitor()
        self._burst_began_s = float("-inf")
        self._burst_operations = 0
        """The cost of the latest burst, which determines the pause after it."""

    def close(self) -> None:
        """Close all connections."""
        self._pool.shutdown()
        for session in (*self.nodes, *self._database_sessions.values()):
            session.close()

    def step(self) -> None:
        """Run a burst of operations on the next keyspace and check its history, if the rate allows that. Then
        sleep until the next burst is due, but at most for `MAX_SLEEP_S`.
        """
        now_s = time.monotonic()
        if now_s - self._refreshed_s > REFRESH_INTERVAL_S:
            self.refresh()
        if now_s >= self._next_burst_s:
            self._burst_began_s, self._burst_operations = now_s, self._probe_next_keyspace()
        time.sleep(min(max(0.0, self._next_burst_s - time.monotonic()), MAX_SLEEP_S))

    @property
    def _next_burst_s(self) -> float:
        """The time at which the next burst is due. It becomes earlier when the cluster stops being idle."""
        pause_s = self._burst_operations / self.rate
        if self._activity.idle:
            longest_s = MAX_IDLE_ROUND_S / max(1, len(self.probes))
            pause_s = max(pause_s, min(self._burst_operations / self.idle_rate, longest_s))
        return self._burst_began_s + pause_s

    def _probe_next_keyspace(self) -> int:
        """Run and check one burst, report the verdict, and return the cost in operations."""
        if not self._remaining_probes:
            self._remaining_probes = list(self.probes.values())
        if not self._remaining_probes:
            return 1
        probe = self._remaining_probes.pop(0)
        failures = probe.failures
        operations = probe.burst(self._sessions_in(self._database_by_keyspace.get(probe.name, 0)), self._pool)
        holds = probe.check()
        if not holds:
            self.violations += 1
            self.on_violation(probe)
        if not holds or probe.failures != failures:
            self._activity.record_activity(time.monotonic())
        self._report(probe, at_once=not holds)
        return operations

    def _sessions_in(self, database: int) -> list[Session]:
        """Return one session per node, each of which uses the given database."""
        if not database:
            return self.nodes
        places = [(each.node, each.address, database) for each in self.nodes]
        return [self._database_sessions.setdefault(place, Session(*place)) for place in places]

    def refresh(self) -> None:
        """Update the lists of nodes and keyspaces. Keep the previous lists if no node responds."""
        self._refreshed_s = time.monotonic()
        try:
            members = self._query_known_members() or query_members(self.url, connect_as_probe)
        except NoNodeReachableError:
            members = []
        self._members = members
        self._activity.observe(members, self._refreshed_s)
        if not members:
            return
        self.nodes = _sessions(members, self.nodes)
        numbers = {name: number for number, name in keyspaces_by_database(members).items()}
        for name in self.probes.keys() & numbers.keys():
            if numbers[name] != self._database_by_keyspace.get(name):  # SWAPDB has moved the keyspace.
                del self.probes[name]
        self._database_by_keyspace = numbers
        levels = {
            name: level
            for name, level in self._keyspace_levels().items()
            if name in numbers or not is_database_keyspace(name)
        }
        for name, level in levels.items():
            known = self.probes.get(name)
            if (not self.only_keyspaces or name in self.only_keyspaces) and (
                known is None or known.level != level
            ):
                self.probes[name] = KeyspaceProbe(name, level, self.history_directory)
        for name in self.probes.keys() - levels.keys():
            del self.probes[name]

    def _query_known_members(self) -> list[NodeStatus]:
        """Query the members over the open sessions, which is much cheaper than `query_members`.

        Return an empty list if the membership has changed, or if a member fails to respond now or did so last
        time. These queries are sequential, so they must not wait for the same node again and again.
        """
        if len(self._members) != len(self.nodes) or any(each.status is None for each in self._members):
            return []
        members = []
        for before, session in zip(self._members, self.nodes, strict=True):
            try:
                status = json.loads(session.execute("COMITY.STATUS"))
            except DefiniteFailureError, IndeterminateError:
                return []
            member = NodeStatus(before.node, before.redis, status)
            known = member.addresses == before.addresses and len(member.addresses) == len(self.nodes)
            if member.status is None or member.status.node != before.node or not known:
                return []
            members.append(member)
        return members

    def _keyspace_levels(self) -> dict[str, str]:
        """Return the consistency level of each keyspace to probe, or the previous levels if no node
        responds.
        """
        for session in self.nodes:
            try:
                rows = session.execute("KEYSPACE", "LIST")
            except DefiniteFailureError, IndeterminateError:
                continue
            return {
                name: level
                for name, _, level, state in rows
                if state not in ("creating", "dropping", "signed")
            }
        return {name: probe.level for name, probe in self.probes.items()}

    def _report(self, probe: KeyspaceProbe, *, at_once: bool) -> None:
        """Send a keyspace's verdict to every node, unless one was sent within `REPORT_INTERVAL_S`.

        A violation is sent `at_once`, because the probe may end before the next report is due.
        """
        now_s = time.monotonic()
        if not at_once and now_s - self._reported_s.get(probe.name, 0.0) < REPORT_INTERVAL_S:
            return
        self._reported_s[probe.name] = now_s
        verdict = msgspec.json.encode(probe.verdict).decode()
        for session in self.nodes:
            try:
                session.execute("COMITY.VERDICT", verdict)
            except DefiniteFailureError, IndeterminateError:
                continue  # The other nodes may still receive the verdict.
