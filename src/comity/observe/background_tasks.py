"""A node's background tasks that can fail while it keeps serving, and which of them keep failing.

A task reports a failure by logging its event. A test requires that each event about a failure either belongs
to a task here, or reaches the verdict in another way.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from comity.units import SECOND_NS

LASTING_NS = 10 * SECOND_NS
"""A task that recovers sooner is no problem."""
MAX_ERROR_CHARACTERS = 300


class BackgroundTask(NamedTuple):
    """A task. It has recovered after `recovery_event`, `quiet_s` or a call of `FailingTasks.end`."""

    name: str
    failure_event: str
    text: str
    """What fails and what to do. The error replaces the braces."""
    recovery_event: str = ""
    is_logged_once: bool = False
    """Whether one event stands for a lasting failure. Otherwise, only a repeated event counts."""
    quiet_s: int = 0
    """If not 0, a time within which the task logs its event again for as long as it fails."""
    owns: Callable[[Mapping[str, object]], bool] = lambda _: True
    """Returns whether an event with these fields is about this task."""


COMPACTION = BackgroundTask(
    "compaction", "compaction failed and will be retried", "cannot reclaim disk space ({}); check the disk"
)
SCRUB = BackgroundTask("scrub", "scrub interrupted", "cannot scrub its files ({}); check the disk")
TRACE_EXPORT = BackgroundTask(
    "trace-export",
    "traces failed to be sent",
    "cannot export traces ({}); check the collector and comity-traces-to",
    is_logged_once=True,
)
BACKEND_CLEANUP = BackgroundTask(
    "backend-cleanup",
    "erasing in an engine failed, and is tried again",
    "cannot delete the old data of a dropped or moved keyspace from its external backend ({})",
    quiet_s=100,
)
"""It has its own alert, because a backend may be gone for good, and a silence must hide no other task."""
ETCD_FRONT = BackgroundTask(
    "etcd-front",
    "etcd front failed",
    "has no working etcd front ({}); see journalctl -u comity-etcd on its host, or run comity deploy start",
    "etcd front recovered",
    is_logged_once=True,
)
BACKGROUND_TASKS = (
    ETCD_FRONT,
    BACKEND_CLEANUP,
    COMPACTION,
    SCRUB,
    TRACE_EXPORT,
    BackgroundTask(
        "flush",
        "storage stalled",
        "cannot store writes in time ({}); check the load on its disk and CPUs",
        "storage resumed",
        is_logged_once=True,
    ),
    BackgroundTask(
        "certificate-reload",
        "certificates cannot be taken up; those of before are in use",
        "cannot load its changed TLS files ({}); correct them before it restarts",
        "certificates taken up",
        is_logged_once=True,
    ),
    BackgroundTask(
        "data-key-reload",
        "data keys were changed, and are not open to this node's key: start it with the new one",
        "cannot load its rotated data keys ({}); restart it with the new master key",
        "data keys taken up",
        is_logged_once=True,
    ),
    BackgroundTask(
        "cluster-key",
        "the cluster's key cannot be kept",
        "cannot save the cluster key ({}); repair its data directory and restart it",
        "the cluster's key is known",
        is_logged_once=True,
    ),
    BackgroundTask(
        "shared-messages",
        "messages are not shared",
        "cannot exchange messages with other processes ({}); check the backend",
        "messages are shared again",
        is_logged_once=True,
    ),
    BackgroundTask(
        "shared-scripts",
        "scripts are not shared",
        "cannot store scripts for other processes ({}); check the backend",
        "scripts are shared again",
        is_logged_once=True,
    ),
    BackgroundTask(
        "save",
        "export failed",
        "cannot save an RDB file ({}); check --export-dir and repeat BGSAVE",
        "export finished",
        owns=lambda fields: str(fields.get("command")).upper() in ("SAVE", "BGSAVE"),
    ),
    BackgroundTask(
        "alert-delivery",
        "alert failed to be told",
        "cannot deliver alerts ({}); check the receiver and comity-alert-to",
        quiet_s=60,
    ),
    BackgroundTask(
        "listener",
        "connections are not accepted for now",
        "cannot accept connections ({}); check its limits on open files and memory",
        quiet_s=10,
    ),
    BackgroundTask(
        "monitoring",
        "a command failed by a defect of comity: please report this",
        "cannot evaluate an alert or record its charts ({}); please report this bug",
        quiet_s=30,
        owns=lambda fields: "rule" in fields or "component" in fields,
    ),
    BackgroundTask(
        "housekeeping",
        "background task failed",
        "has lost a background task ({}); restart it, and please report this bug",
        is_logged_once=True,
    ),
)
_TASK_BY_EVENT = {
    event: task for task in BACKGROUND_TASKS for event in (task.failure_event, task.recovery_event) if event
}


class _Failures(NamedTuple):
    first_ns: int
    last_ns: int
    error: str


class FailingTasks:
    """The failures of each task of one node since its last recovery."""

    def __init__(self) -> None:
        self._failures: dict[BackgroundTask, _Failures] = {}

    def on_event(self, event: str, fields: Mapping[str, object], now_ns: int) -> None:
        """Record a log event if it is the failure or the recovery of a task."""
        task = _TASK_BY_EVENT.get(event)
        if task is None or not task.owns(fields):
            return
        if event == task.recovery_event:
            self.end(task)
            return
        error = str(fields.get("error") or fields.get("reason") or "see its log")[:MAX_ERROR_CHARACTERS]
        error = error.encode("utf-8", "backslashreplace").decode()  # A path may have any bytes.
        before = self._current(now_ns).get(task)
        self._failures[task] = _Failures(before.first_ns if before else now_ns, now_ns, error)

    def end(self, task: BackgroundTask) -> None:
        """Record that a task has succeeded, or is no longer needed."""
        self._failures.pop(task, None)

    def report(self, now_ns: int) -> dict[str, str]:
        """Describe each task that keeps failing, by its name."""
        return {
            task.name: task.text.format(each.error)
            for task, each in self._current(now_ns).items()
            if (now_ns if task.is_logged_once else each.last_ns) - each.first_ns >= LASTING_NS
        }

    def _current(self, now_ns: int) -> dict[BackgroundTask, _Failures]:
        return {
            task: each
            for task, each in self._failures.items()
            if not task.quiet_s or now_ns - each.last_ns < task.quiet_s * SECOND_NS
        }
