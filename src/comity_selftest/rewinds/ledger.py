"""Compares the replies that clients got with the history that the cluster has in the end.

Each key only grows: a list by a unique job, a counter by one, a lock from free to held. So a reply names a
version of its key, and the final value says what each version was.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from comity.simulator.errors import ViolationFound

PUSH, RANGE, COUNT, READ_COUNT, LOCK, READ_LOCK = (
    *("RPUSH @ #", "LRANGE @ 0 -1"),
    *("INCR @", "GET @"),
    *("SET @ # NX", "MGET @"),
)
"""`@` stands for the key, and `#` for a unique value."""


class Call(NamedTuple):
    """A request and its outcome."""

    node: int
    command: str
    key: str
    value: str
    sent_ns: int
    replied_ns: int
    outcome: str
    reply: Any

    @property
    def has_written(self) -> bool:
        """Whether it is an acknowledged write."""
        return self.outcome == "ok" and self.command in (PUSH, COUNT, LOCK) and self.reply is not None

    @property
    def version(self) -> int:
        """The number of writes that its key had after it, according to its successful reply."""
        if self.command == RANGE:
            return len(self.reply)
        if self.command == READ_LOCK:
            return int(self.reply != [None])
        return 1 if self.command == LOCK else int(self.reply or 0)

    def __str__(self) -> str:
        words = self.command.replace("@", self.key).replace("#", self.value)
        return f"{words} at node {self.node} after {self.sent_ns // 1_000_000} ms gave {self.reply!r}"


def check_calls(calls: Sequence[Call], final: Mapping[str, Any], copied_ns: int, restored_ns: int) -> None:
    """Raise `ViolationFound` unless the replies from before the copies and after the restore fit `final`."""
    for key, value in final.items():
        of_key = [call for call in calls if call.key == key]
        if isinstance(value, list) and len(set(value)) < len(value):
            raise ViolationFound("data", f"a write to {key} was executed twice: {value}")
        binding = [call for call in of_key if call.replied_ns < copied_ns or call.sent_ns >= restored_ns]
        for call in binding:
            if not _fits(call, value):
                raise ViolationFound("data", f"{call}, but the cluster has {value!r}", call.node)
        _check_order([call for call in binding if call.outcome == "ok"])
        _check_total([call for call in of_key if call.replied_ns >= restored_ns], value, restored_ns)


def _fits(call: Call, final: Any) -> bool:
    if call.outcome != "ok":
        has_effect = call.value in final if call.command == PUSH else call.value == final
        return call.outcome == "info" or not has_effect
    if call.command == PUSH:
        return bool(final[call.reply - 1 : call.reply] == [call.value])
    if call.command == RANGE:
        return bool(final[: call.version] == call.reply)
    if call.command == LOCK:
        return final is not None and (final == call.value) == call.has_written
    if call.command == READ_LOCK:
        return call.reply in ([None], [final])
    return call.version <= int(final or 0)


def _check_order(calls: Sequence[Call]) -> None:
    """Require that no call misses an earlier one, and that each write makes a version of its own."""
    for call in calls:
        for other in calls:
            is_stale = other.replied_ns < call.sent_ns and call.version < other.version + call.has_written
            both_wrote = other is not call and call.has_written and other.has_written
            if is_stale or (both_wrote and call.version == other.version):
                raise ViolationFound("data", f"{call}, although {other}", call.node)


def _check_total(calls: Sequence[Call], final: Any, restored_ns: int) -> None:
    """Require that a counter has grown by no more than the increments that may have run since the restore."""
    counts = [call for call in calls if call.command == COUNT and call.outcome != "fail"]
    known = [call for call in counts if call.outcome == "ok" and call.sent_ns >= restored_ns]
    if known and int(final) - (first := min(known, key=lambda call: call.version)).version >= len(counts):
        raise ViolationFound("data", f"{first}, and {len(counts)} increments made it {final}", first.node)
