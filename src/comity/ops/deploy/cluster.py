"""The running cluster of a deployment: its state, the guard for its majority, and the waits."""

import secrets
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any

import redis

from comity.keyspaces.catalogue import DEFAULT
from comity.keyspaces.shut_out import names_lost_state
from comity.observe.deadline import ProgressDeadline
from comity.observe.status import Status
from comity.ops import admin_http
from comity.ops.backup_control import EarlierWrites, backup_progress
from comity.ops.copy_progress import copy_counters, replicas_behind
from comity.ops.deploy.plan import Report, refuse
from comity.ops.errors import CommandError
from comity.ops.login import Login
from comity.ops.member_checks import machines_in
from comity.ops.node_status import NodeStatus, NoNodeReachableError, leader_among, query_members
from comity.ops.rebuild.cluster_state import ClusterState
from comity.ops.rebuild.procedure import query_cluster_state
from comity.ops.redis_connection import connect, execute, explain_error
from comity.ops.settled import statuses_of, unsettled_reasons
from comity.server.pki_dir import ADMIN

POLL_S = 0.5
ELECTION_TIMEOUT_S = 15.0
STALL_TIMEOUT_S = 600.0
"""How long a wait without a timeout lasts after its last progress."""
REPORT_INTERVAL_S = 5.0
"""How often a wait reports its reason, and checks that the services run."""
TOKEN_LIFETIME_S = 86_400


class Cluster:
    """Talks to the nodes as the user `admin`. Its methods raise `CommandError`."""

    def __init__(
        self, login: Login, addresses: Callable[[], Iterable[str]], report: Report, timeout_s: float | None
    ) -> None:
        """`addresses` returns the nodes' Redis addresses. `timeout_s` limits each wait, if given."""
        self._login, self._addresses = login, addresses
        self.report, self.timeout_s = report, timeout_s
        self._leader = ""

    @property
    def url(self) -> str:
        """The --url for the functions of `comity.ops`. It works only on this machine, and has no password.

        The leader that was seen last comes first, because a removed or partitioned node also responds.
        """
        return self._login.url(",".join(filter(None, dict.fromkeys((self._leader, *self._addresses())))))

    def execute(self, *words: str) -> Any:
        """Send a command to the first reachable node."""
        return execute(self.url, *words)

    def statuses(self) -> list[NodeStatus]:
        """Return the status of each member, or [] if none responds."""
        try:
            return self._query_members()
        except NoNodeReachableError:
            return []

    def _query_members(self) -> list[NodeStatus]:
        """Accept any release, so that an upgrade can recognize it. `state` accepts no old one."""
        query = partial(query_members, any_release=True)
        seen = query(self.url)
        if (leader := leader_among(seen, DEFAULT)) is None:
            return seen
        self._leader = leader.redis
        return seen if {each.node for each in seen} == leader.addresses.keys() else query(self.url)

    def current_state(self) -> ClusterState | str:
        """Return the leader's view of the cluster, or why there is none at this moment."""
        if not isinstance(state := query_cluster_state(self.url), str):
            self._leader = state.leader.redis
        return state

    def state(self) -> ClusterState:
        """Return the leader's view of the cluster. This outlasts an election."""
        deadline_s = time.monotonic() + min(ELECTION_TIMEOUT_S, self.timeout_s or STALL_TIMEOUT_S)
        while isinstance(state := self.current_state(), str):
            if time.monotonic() >= deadline_s:
                refuse(f"this task needs a majority of the nodes, but {state}; see comity status")
            time.sleep(POLL_S)
        return state

    def require_majority_without(self, nodes: Collection[int]) -> None:
        """Refuse if the cluster or any shard needs these nodes, given those that are down already."""
        if blockers := list(dict.fromkeys(self.state().removal_blockers(nodes))):
            refuse(
                f"the cluster needs node {', '.join(map(str, sorted(nodes)))}: {'; '.join(blockers[:5])}; "
                "start the nodes that are down, add a node, or give the keyspace more replicas"
            )

    def wait_for_machines(self, nodes: Collection[int], watch: Callable[[], str] = str) -> None:
        """Wait until the cluster knows these nodes' machines. Before that, it may put two replicas on one."""

        def pending() -> str:
            try:
                unknown = set(nodes) - machines_in(self.execute("COMITY.CLUSTER")).keys()
            except CommandError as error:
                return str(error)
            return f"node {min(unknown)} has not reported its label `machine`" if unknown else ""

        self.wait(pending, watch)

    def open_admin_ports(self) -> None:
        """Let `admin_http` log in. An admin port takes no client certificate, so this issues a token."""
        token, _ = self.execute("COMITY.TOKEN", "ISSUE", ADMIN, str(TOKEN_LIFETIME_S))
        admin_http.use_token(ADMIN, token)

    def wait(
        self,
        pending: Callable[[], str],
        watch: Callable[[], str] = str,
        timeout_s: float = 0,
        counters: Callable[[], Mapping[str, int]] | None = None,
    ) -> None:
        """Call `pending` until it returns "" instead of what it waits for.

        `watch` returns why waiting is in vain, such as `Host.failure_of`. The second such answer ends the
        wait, because systemd may be about to restart a service. `counters` returns the progress, by default
        that of the replicas that copy data.
        """
        limit_s, reported_s = timeout_s or self.timeout_s, time.monotonic()
        deadline = ProgressDeadline(limit_s or STALL_TIMEOUT_S, reported_s, is_fixed=bool(limit_s))
        reported, has_failed = "", False
        while reason := pending():
            now_s = time.monotonic()
            if deadline.has_passed(now_s):
                raise CommandError(f"not finished after {deadline}: {reason}", 1)
            if now_s - reported_s >= REPORT_INTERVAL_S:
                if not deadline.is_fixed:
                    deadline.note(now_s, counters() if counters else copy_counters(self.statuses()))
                failure = watch()
                if failure and has_failed:
                    raise CommandError(failure, 1)
                if reason != reported:
                    self.report(f"  waiting: {reason}")
                reported, reported_s, has_failed = reason, time.monotonic(), has_failed or bool(failure)
            time.sleep(POLL_S)

    def unsettled(self, down: Collection[int] = ()) -> str:
        """Return what the cluster is still doing, or "". The nodes in `down` need not be ready."""
        try:
            seen = self._query_members()
        except NoNodeReachableError as error:
            return str(error)
        return "; ".join(unsettled_reasons(statuses_of(_expected(seen, down)))[:3])

    def wait_until_settled(self, down: Collection[int] = (), watch: Callable[[], str] = str) -> None:
        """Wait until `unsettled` has nothing to report. See `wait` for `watch`."""
        self.wait(lambda: self.unsettled(down), watch)

    def wait_until_caught_up(self, ignored: Collection[int], watch: Callable[[], str] = str) -> None:
        """Wait until the other nodes' replicas keep up with their logs, which a settled one need not."""

        def known() -> dict[int, Status]:
            return {each.node: each.status for each in self.statuses() if each.status}

        def pending() -> str:
            earlier = known()
            time.sleep(POLL_S)
            behind = [each for each in replicas_behind(earlier, known()) if each[0] not in ignored]
            return "; ".join(f"node {node} is catching up on {group!r}" for node, group in behind[:3])

        self.wait(pending, watch)

    def verify(self, down: Collection[int] = (), watch: Callable[[], str] = str) -> None:
        """Wait until the cluster has settled, and a write and a read have worked through each node."""

        def pending() -> str:
            if reason := self.unsettled(down):
                return reason
            seen = self.statuses()
            errors = (_round_trip_error(each) for each in _expected(seen, down))
            return next(filter(None, errors), "") if seen else "no node responds"

        def refusal() -> str:
            seen = self.statuses()
            # The cluster readmits a gateway by itself.
            excused = {*down, *(node for each in seen for node in each.gateways)}
            refused = [each.node for each in seen if is_refused(each) and each.node not in excused]
            return (
                f"the test of the cluster needs node {refused[0]}, which the others refuse" if refused else ""
            )

        self.wait(pending, lambda: watch() or refusal())

    def wait_for_recovery_point(self, watch: Callable[[], str] = str, timeout_s: float = 0) -> None:
        """Wait until the backup has everything that has been written so far."""
        writes, counters = EarlierWrites(), dict[str, int]()

        def pending() -> str:
            try:
                progress = backup_progress(self.url)
            except CommandError as error:
                return str(error)
            if progress is None:
                return "the backup has not connected"
            counters.update(copied=progress.copied_bytes, uploaded=-progress.waiting_bytes)
            if progress.newest_ms and writes.are_uploaded(progress):
                return ""
            return f"the backup has no new recovery point{progress.trouble and ': '}{progress.trouble}"

        self.wait(pending, watch, timeout_s, counters.copy)


def is_refused(seen: NodeStatus | None) -> bool:
    """Return whether a node reports that the others refuse it. No wait changes that."""
    return bool(
        seen and seen.status and not seen.is_ready and names_lost_state(seen.status.health, seen.node)
    )


def _expected(seen: list[NodeStatus], down: Collection[int]) -> list[NodeStatus]:
    """Leave out the nodes in `down`, unless they are back. One that is cut off may still respond."""
    return [each for each in seen if each.node not in down or each.is_ready]


def _round_trip_error(node: NodeStatus) -> str:
    """Write, read and delete a key of its own. Only read where writes are held back on purpose."""
    key, value = f"comity-deploy-check-{secrets.token_hex(8)}", secrets.token_hex(8)
    availability = (node.status or Status()).availability.get(DEFAULT)
    try:
        with connect(node.redis) as client:
            if availability is not None and availability.is_operational and not availability.writes:
                client.get(key)
                return ""
            try:
                client.set(key, value, ex=60)
            except redis.OutOfMemoryError:  # At `maxmemory`, a deletion is the write that still works.
                client.delete(key)
                client.get(key)
                return ""
            found = client.get(key)
            client.delete(key)
    except (redis.RedisError, OSError) as error:
        return f"a write and a read through node {node.node} failed: {explain_error(error)}"
    return "" if found == value else f"node {node.node} did not return what was written"
