"""Runs a scrub on a whole cluster, and sums up what its nodes report about the integrity of their data."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from comity.observe import integrity as kinds
from comity.observe.cluster_view import node_in
from comity.observe.deadline import ProgressDeadline
from comity.observe.integrity import IntegrityFinding, IntegrityStatus
from comity.ops.copy_progress import copy_counters
from comity.ops.errors import CommandError
from comity.ops.node_status import NodeStatus, NoNodeReachableError, query_addresses
from comity.ops.redis_connection import connect, explain_error
from comity.units import DAY_S

INTACT, NOT_INTACT, INCOMPLETE = "intact", "not intact", "incomplete"
REMEDY = (
    "start any node that is down, and run `comity rebuild` for a node that cannot repair itself; "
    "first read `comity manual operating/scrubbing-and-repair`"
)
POLL_S = 0.25
GRACE_S = 15.0
"""How long to wait for a repair to begin after a finding, and for a node that has stopped answering."""
CLOCK_ERROR_S = 2.0
"""The allowance for the age of a result that another node has dated."""
MAX_ROUNDS = 4
"""The limit on scrubs in one run. Each repair is followed by another scrub."""


@dataclass(frozen=True)
class ClusterIntegrity:
    """What the members report at one time."""

    nodes: dict[int, IntegrityStatus]
    absent: dict[int, str]
    """For each member without a report, the reason."""

    @classmethod
    def of(cls, seen: Sequence[NodeStatus]) -> ClusterIntegrity:
        """Extract the reports from the members' statuses."""
        nodes, absent = {}, {}
        for each in seen:
            if each.status is None:
                absent[each.node] = "is unreachable"
            else:
                nodes[each.node] = each.status.integrity
        now = cls(nodes, absent)
        absent |= dict.fromkeys(
            now.nodes_with(kinds.REPAIR_WAITS) & absent.keys(), "is waiting for its repair"
        )
        absent |= dict.fromkeys(now.nodes_with(kinds.REPAIRING) & absent.keys(), "is being repaired")
        return now

    @property
    def findings(self) -> list[IntegrityFinding]:
        """The findings of all nodes, each once."""
        return list(dict.fromkeys(finding for each in self.nodes.values() for finding in each.findings))

    @property
    def problems(self) -> list[IntegrityFinding]:
        """The findings that say that some data is not intact."""
        return [finding for finding in self.findings if finding.kind != kinds.INCOMPLETE]

    def nodes_with(self, kind: str) -> set[int]:
        """Return the members that are the subject of a finding of this kind."""
        subjects = {node_in(finding.subject) for finding in self.findings if finding.kind == kind}
        return {node for node in (*self.nodes, *self.absent) if node in subjects}

    @property
    def is_repairing(self) -> bool:
        """Whether some repair is making progress."""
        return bool(self.nodes_with(kinds.REPAIRING))

    @property
    def is_overdue(self) -> bool:
        """Whether some node has not read all of its data within the period."""
        return any(each.is_overdue for each in self.nodes.values())

    def headline(self) -> str:
        """Return the age of the oldest result, the outcome, and the progress of a running scrub."""
        reports = self.nodes.values()
        if not all(each.has_result for each in reports):
            parts = ["none has finished yet"]
        else:
            parts = [f"finished {_duration(max(each.age_s for each in reports))} ago"]
            if not self.findings:
                compares = all(each.compares for each in reports)
                parts.append("no damage found" if compares else "checksums verified, replicas not compared")
        if self.is_overdue:
            parts.append("overdue")
        if running := [each.percent for each in reports if each.is_running]:
            parts.append(f"running ({min(running)} %)")
        elif not any(each.period_s for each in reports):
            parts.append("runs only on request")
        return ", ".join(parts)


def describe(finding: IntegrityFinding) -> str:
    """Return a finding as one line."""
    return f"{finding.subject}: {finding.text}"


def describe_repair(node: int, report: IntegrityStatus) -> str:
    """Return a node's last repair as one line."""
    return f"node {node}: was repaired (cause: {report.last_repair}); old files went to {report.evidence}"


def _duration(seconds: int) -> str:
    for unit, size in (("days", DAY_S), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds // size} {unit}"
    return f"{seconds} s"


@dataclass(frozen=True)
class ScrubResult:
    """The end of a scrub."""

    integrity: ClusterIntegrity
    repaired: list[int]
    """The nodes that completed a repair meanwhile."""
    unfinished: list[int]
    """The nodes that report, but whose scrub has not finished."""

    @property
    def outcome(self) -> str:
        """`NOT_INTACT` if a problem remains, `INCOMPLETE` if some data was not checked, else `INTACT`."""
        if self.integrity.problems:
            return NOT_INTACT
        return INCOMPLETE if self.unfinished or self.integrity.absent or self.integrity.findings else INTACT


@dataclass(eq=False)
class ScrubRun:
    """One scrub of all members. It waits for the repairs that follow, and then scrubs again."""

    seen: Sequence[NodeStatus]
    """The latest statuses. Any member can stop for a repair, so all are asked each time."""
    on_progress: Callable[[int, ClusterIntegrity], None]
    """Receives the percentage done and the latest reports."""
    _finished: set[int] = field(default_factory=set)
    """The nodes that have checked all their data in the current round."""
    _repaired: set[int] = field(default_factory=set)
    """The nodes that have been seen under repair, or whose number of repairs has grown."""

    def run(self, timeout_s: float | None) -> ScrubResult:
        """Return the result once it is settled, or after `timeout_s`, or else after a day without progress.
        Raise `CommandError` on a rejection.
        """
        limit_s = DAY_S if timeout_s is None else timeout_s
        deadline = ProgressDeadline(limit_s, time.monotonic(), is_fixed=timeout_s is not None)
        for _ in range(MAX_ROUNDS):
            before = self._start_counts()
            self._round(deadline)
            if self._start_counts().items() <= before.items():
                break
            self._finished.clear()  # A node has been repaired or has come back.
            if deadline.has_passed(time.monotonic()):
                break
        now = ClusterIntegrity.of(self.seen)
        repaired = [node for node, each in now.nodes.items() if node in self._repaired and each.repairs]
        unsettled = now.nodes_with(kinds.REPAIRING) | now.nodes_with(kinds.REPAIR_WAITS)
        return ScrubResult(now, sorted({*repaired} - unsettled), sorted(now.nodes.keys() - self._finished))

    def _round(self, deadline: ProgressDeadline) -> None:
        """Scrub once, and wait until nothing is in progress or expected."""
        first, start_counts = ClusterIntegrity.of(self.seen), self._start_counts()
        started_s = active_s = time.monotonic()
        self._start(first)
        while (now_s := time.monotonic()) < active_s + GRACE_S and not deadline.has_passed(now_s):
            time.sleep(POLL_S)
            now = self._poll()
            percents = {f"node {node}": each.percent for node, each in now.nodes.items() if each.is_running}
            deadline.note(now_s, percents | copy_counters(self.seen))
            self._repaired |= now.nodes_with(kinds.REPAIRING)
            for node, each in now.nodes.items():
                if each.repairs > first.nodes.get(node, each).repairs:
                    self._repaired.add(node)
                # A shard without a leader is not compared, and leaves the node's result as old as it was.
                is_new = each.has_result and each.age_s <= time.monotonic() - started_s + CLOCK_ERROR_S
                if is_new and not (each.is_running or each.uncompared):
                    self._finished.add(node)
            awaited = first.nodes.keys() - self._finished
            running = [
                each.percent for node, each in now.nodes.items() if node in awaited and each.is_running
            ]
            self.on_progress(min(running, default=100), now)
            if now.is_repairing:
                active_s = now_s
            elif not self._start_counts().items() <= start_counts.items():
                return
            elif running:
                active_s = now_s
            elif not (awaited or now.problems or self._repaired & now.absent.keys()):
                return

    def _poll(self) -> ClusterIntegrity:
        try:
            self.seen = query_addresses([each.redis for each in self.seen if each.redis])
        except NoNodeReachableError:
            self.seen = [NodeStatus(each.node, each.redis, None) for each in self.seen]
        return ClusterIntegrity.of(self.seen)

    def _start_counts(self) -> dict[int, int]:
        return {each.node: each.status.incarnation for each in self.seen if each.status is not None}

    def _start(self, now: ClusterIntegrity) -> None:
        """Request the scrub. One node passes the request on, but only after `comity upgrade finalize`."""
        import redis

        members = sorted(self.seen, key=lambda each: not each.is_ready)
        for each in [each for each in members if each.node in now.nodes]:
            try:
                with connect(each.redis) as client:
                    client.execute_command("COMITY.SCRUB", "START")
            except redis.ConnectionError, redis.TimeoutError, OSError:
                continue  # It is reported as unreachable or unfinished.
            except redis.RedisError as error:
                raise CommandError(f"node {each.node}: {explain_error(error)}", 2) from None
            if now.nodes[each.node].compares:
                return
