"""Schedules the probes of all keyspaces at a fixed rate, and reports their verdicts to the nodes."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from comity.formats.keyspace_names import is_database_keyspace
from comity.ops.node_status import NodeStatus, NoNodeReachableError, keyspaces_by_database, query_members
from comity.ops.probe.keyspace import KeyspaceProbe
from comity.ops.probe.sessions import DefiniteFailureError, IndeterminateError, Session, connect_as_probe

REFRESH_INTERVAL_S = 5.0
"""The interval between queries for the cluster's nodes and keyspaces."""
REPORT_INTERVAL_S = 2.0
"""The minimum interval between two reports of a keyspace's verdict to the nodes."""


def _sessions(seen: Sequence[NodeStatus], known: Sequence[Session]) -> list[Session]:
    """Return a session for each cluster member that has a Redis address, reusing those in `known`."""
    at = {(session.node, session.address): session for session in known}
    members = [(each.node, each.redis) for each in seen if each.redis]
    return [at.get(member) or Session(*member) for member in members]


class ProbeRunner:
    """Probes the keyspaces in round-robin order, at about `rate` operations per second.

    `only` names the keyspaces to probe, or is empty for all. Histories with a violation are saved in the
    directory `keep`. The constructor raises `ValueError` for an invalid URL, and `NoNodeReachableError` if no
    node responds.
    """

    def __init__(
        self,
        url: str,
        rate: float,
        only: Sequence[str],
        keep: Path,
        on_violation: Callable[[KeyspaceProbe], None],
    ) -> None:
        self.url = url
        self.rate = rate
        self.only_keyspaces = only
        self.history_directory = keep
        self.on_violation = on_violation
        self.nodes = _sessions(query_members(url, connect_as_probe), [])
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

    def close(self) -> None:
        """Close all connections."""
        self._pool.shutdown()
        for session in (*self.nodes, *self._database_sessions.values()):
            session.close()

    def step(self) -> None:
        """Run a burst of operations on the next keyspace and check its history, then sleep to maintain the
        rate.
        """
        began_s = time.monotonic()
        if began_s - self._refreshed_s > REFRESH_INTERVAL_S:
            self.refresh()
        if not self._remaining_probes:
            self._remaining_probes = list(self.probes.values())
        operations = 1
        if self._remaining_probes:
            probe = self._remaining_probes.pop(0)
            operations = probe.burst(
                self._sessions_in(self._database_by_keyspace.get(probe.name, 0)), self._pool
            )
            if not probe.check():
                self.violations += 1
                self.on_violation(probe)
            self._report(probe)
        time.sleep(max(0.0, operations / self.rate - (time.monotonic() - began_s)))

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
            members = query_members(self.url, connect_as_probe)
        except NoNodeReachableError:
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

    def _keyspace_levels(self) -> dict[str, str]:
        """Return the consistency level of each keyspace to probe, or the previous levels if no node
        responds.
        """
        for session in self.nodes:
            try:
                rows = session.execute("KEYSPACE", "LIST")
            except (DefiniteFailureError, IndeterminateError):
                continue
            return {
                name: level
                for name, _, level, state in rows
                if state not in ("creating", "dropping", "signed")
            }
        return {name: probe.level for name, probe in self.probes.items()}

    def _report(self, probe: KeyspaceProbe) -> None:
        """Send a keyspace's verdict to every node, unless one was sent within `REPORT_INTERVAL_S`."""
        now_s = time.monotonic()
        if now_s - self._reported_s.get(probe.name, 0.0) < REPORT_INTERVAL_S:
            return
        self._reported_s[probe.name] = now_s
        verdict = msgspec.json.encode(probe.verdict).decode()
        for session in self.nodes:
            try:
                session.execute("COMITY.VERDICT", verdict)
            except (DefiniteFailureError, IndeterminateError):
                continue  # The other nodes may still receive the verdict.
