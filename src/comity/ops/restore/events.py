"""Reads a cluster's destructive commands, so that a restore notices those that run beside it."""

from collections.abc import Iterable

import msgspec

from comity.keyspaces.catalogue import DestructiveEvent
from comity.keyspaces.destructive_events import affected_text
from comity.ops.redis_connection import execute
from comity.ops.transfer.connection import is_error
from comity.ops.transfer.target import Target

JUST_BEFORE_MS = 60_000
"""Flushes that follow each other within this time may be one mistake."""


def recorded_events(url: str, target: Target | None = None) -> list[DestructiveEvent]:
    """Return the cluster's destructive commands, oldest first. With `target`, ask on its connection."""
    reply = target.call(0, b"COMITY.DESTRUCTIVE") if target else execute(url, "COMITY.DESTRUCTIVE")
    if is_error(reply):
        raise reply
    return msgspec.json.decode(reply, type=list[DestructiveEvent])


def earlier_flush_notes(events: Iterable[DestructiveEvent], event: DestructiveEvent) -> list[str]:
    """Point out the run of flushes just before an event, whose keys its undo does not bring back."""
    names, first, numbers = dict(event.keyspaces).keys(), event, list[str]()
    for each in sorted(events, key=lambda each: -each.number):
        is_related = each.command.startswith("FLUSH") and not names.isdisjoint(dict(each.keyspaces))
        if is_related and each.number < event.number and first.at_ms - each.at_ms <= JUST_BEFORE_MS:
            first, numbers = each, [str(each.number), *numbers]
    if not numbers:
        return []
    which = f"events {', '.join(numbers)}" if len(numbers) > 1 else f"event {first.number}"
    return [
        f"WARNING: {which} flushed the same data just before, and those keys do not come back; "
        f"to return to before that, undo event {first.number} ({first.command} of {affected_text(first)})"
    ]


def interference_text(event: DestructiveEvent, *, has_unpinned_writes: bool) -> str:
    """Say that an event has happened during a restore, and how to revert writes that it may have diverted."""
    text = f"event {event.number} ({event.command} of {affected_text(event)}) happened during the restore"
    if event.command == "SWAPDB" and has_unpinned_writes:
        text += (
            ", so the last changes may have gone to the other database; "
            f"to revert them, first undo event {event.number} with `comity restore --before`"
        )
    return text
