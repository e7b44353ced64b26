"""Writes structured log events to stderr, as JSON lines or plain text."""

import json
import sys
import traceback
from collections.abc import Mapping
from datetime import UTC, datetime  # noqa: TID251 - only shells write a log, and people read the time in it
from typing import Any, TextIO

from comity.observe.messages import message_of, shown_fields

LEVELS = {"debug": 10, "info": 20, "warning": 30, "error": 40}
FORMATS = ("auto", "json", "console")

WARNINGS = frozenset(
    {
        "backend went back",
        "client closed: it does not take its answers",
        "clients closed: the node is cut off",
        "a replica has voted twice",
        "audit log cannot be written",
        "disk full, reserve in use",
        "disk stalled",
        "expiry index is unusable",
        "export is incomplete",
        "backend has other keys",
        "file restored",
        "gray failure",
        "insecure: whoever reaches a port of this node may do everything, unless there are users",
        "keyspace has no leader",
        "member dead",
        "messages are not shared",
        "messages missed",
        "messages need transactions",
        "move given up",
        "no audit log",
        "quota is unknown",
        "scripts are not shared",
        "waiting for the backend",
        "nothing heard of the control group: nobody's rights are honoured",
        "old copy accepted",
        "peer cannot be reached",
        "peer link refused",
        "repair needed",
        "repair started",
        "repair waits",
        "replica outdated",
        "replicas differ",
        "scrub found damage",
        "siblings dropped",
        "peer lost",
        "peer message refused",
        "peer refused the link",
        "peer silent",
        "promise broken",
        "quorum lost",
        "raft.no_quorum",
        "waiting clients interrupted",
        "state engine cannot write, and is tried until it can",
        "storage stalled",
        "compaction failed and will be retried",
        "the clock of a peer is far ahead",
        "torn end of the log cut",
        "tracing option ignored",
        "waiting to raise the data format",
    }
)
"""Events that are logged at the warning level, unless they are planned."""

_LOG_KEYS = frozenset({"timestamp", "level", "event", "message", "exception", "held_back"})
"""The keys that the log itself writes. With the bound fields, they mean the same in every line."""
_SUBJECT_PREFIX = "subject_"
"""The prefix for an event's field whose name is taken, as in `subject_node`."""

_MAX_EVENTS_PER_WINDOW = 20
_WINDOW_NS = 10_000_000_000


def level_of(event: str, fields: Mapping[str, Any] | None = None) -> str:
    """Return an event's log level: warning if it is in `WARNINGS` and lacks a true `planned` field, error if
    it is not listed there and its name contains "failed", and otherwise info.
    """
    if event in WARNINGS:
        return "info" if fields and fields.get("planned") else "warning"
    return "error" if "failed" in event else "info"


def error_text(error: BaseException) -> str:
    """Return an error's message, or a description of its type if it has none, as is common in asyncio."""
    return str(error) or ("timed out" if isinstance(error, TimeoutError) else type(error).__name__)


class EventRateLimiter:
    """Limits each kind of event to 20 per 10 seconds, so that a misbehaving peer cannot flood the log."""

    def __init__(self) -> None:
        self._window_by_event: dict[str, tuple[int, int]] = {}
        """For each event, the start time of its current window and its count in that window."""

    def is_exhausted(self, event: str, now_ns: int) -> bool:
        """Return whether `admit` would suppress an event now."""
        began_ns, count = self._window_by_event.get(event, (now_ns, 0))
        return count >= _MAX_EVENTS_PER_WINDOW and now_ns - began_ns <= _WINDOW_NS

    def admit(self, event: str, now_ns: int) -> tuple[bool, int]:
        """Count an event at the monotonic time `now_ns`, and return (whether to log it, number suppressed).

        The number counts the events of this kind that were suppressed in the previous 10-second window. It is
        nonzero only for the first event of a new window.
        """
        began_ns, count = self._window_by_event.get(event, (now_ns, 0))
        missed = 0
        if now_ns - began_ns > _WINDOW_NS:
            missed = max(0, count - _MAX_EVENTS_PER_WINDOW)
            began_ns, count = now_ns, 0
        self._window_by_event[event] = (began_ns, count + 1)
        return count < _MAX_EVENTS_PER_WINDOW, missed


class EventLog:
    """A rate-limited logger of structured events, which reports how many it has suppressed."""

    def __init__(self, level: str = "info", style: str = "auto", stream: TextIO | None = None) -> None:
        stream = stream or sys.stderr
        if style == "auto":
            style = "console" if stream.isatty() else "json"
        self._stream = stream
        self._render = _json if style == "json" else _plain
        self._threshold = LEVELS[level]
        self._bound_fields: dict[str, Any] = {}
        self._limiter = EventRateLimiter()

    def bind(self, **fields: Any) -> None:
        """Add fields to every event from now on. An event cannot overwrite them."""
        self._bound_fields |= fields

    def emit(self, level: str, event: str, now_ns: int, /, **fields: Any) -> None:
        """Log an event, unless it is below the log level or over the rate limit, which errors bypass.

        `now_ns` is a monotonic time for rate limiting. The field `exc_info` adds a traceback. A field with
        the name of a bound field, or of one of the log's own keys, is written with the prefix `subject_`.
        """
        if LEVELS[level] < self._threshold:
            return
        passes, missed = self._limiter.admit(event, now_ns)
        if passes or level == "error":
            self._write(level, event, fields, missed)

    def _renamed(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        """Return an event's fields under names that collide with no other key of the line."""
        taken = _LOG_KEYS | self._bound_fields.keys()
        renamed: dict[str, Any] = {}
        for name, value in fields.items():
            key = name
            while key in taken or key in renamed or (key != name and key in fields):
                key = _SUBJECT_PREFIX + key
            renamed[key] = value
        return renamed

    def _write(self, level: str, event: str, fields: dict[str, Any], held_back: int) -> None:
        error = fields.pop("exc_info", None)
        own: dict[str, Any] = {"held_back": held_back} if held_back else {}
        if fields.get("error") == "":
            fields["error"] = "an error without a message" if error is None else error_text(error)
        if error is not None:
            own["exception"] = "".join(traceback.format_exception(error)).rstrip()
        when = datetime.now(UTC).isoformat().replace("+00:00", "Z")
        own |= {"event": event, "message": message_of(event, fields), "level": level, "timestamp": when}
        if self._render is _json and event.endswith(".dropped") and "message_type" in fields:
            own["message"] = fields["message_type"]  # The released meaning of this key in these events.
        line = self._render({**self._bound_fields, **self._renamed(fields), **own})
        self._stream.write(line + "\n")
        self._stream.flush()


def _json(event: dict[str, Any]) -> str:
    return json.dumps(event, default=repr)


def _plain(event: dict[str, Any]) -> str:
    """Format an event like `2024-05-01T10:00:00Z info    listening redis=127.0.0.1:7001`."""
    when, level, message = event.pop("timestamp"), event.pop("level"), event.pop("message")
    del event["event"]
    exception = event.pop("exception", None)
    fields = " ".join(f"{key}={value}" for key, value in shown_fields(event).items())
    return f"{when} {level:7} {message} {fields}".rstrip() + (f"\n{exception}" if exception else "")
