"""Derives Redis keyspace notifications from key changes, as the `event` of each command describes them."""

from collections.abc import Iterator

from comity.store.command_table import INTERNAL, find
from comity.store.engines.layout import ABSENT
from comity.store.state.change_feed import (
    EXPIRED,
    SET_EVENT,
    Event,
    ExpiredCell,
    KeyChange,
    ReportedCommands,
    Touched,
)
from comity.store.types.registry import TYPE_BY_GROUP

_CLASS_BY_EVENT = {"new": "n", "evicted": "e", "del": "g", "expire": "g", "persist": "g", SET_EVENT: "$"}
"""The events whose class does not depend on the command."""


def events_of(args: list[bytes], touched: Touched) -> Iterator[Event]:
    """Yield the notification events for the keys that a command changed."""
    if args is EXPIRED:
        for key, (_, now) in touched.items():
            yield ("x", "expired", key) if now[0] is None else ("h", "hexpired", key)
        return
    if isinstance(args, ReportedCommands):
        yield from [
            ("x", "expired", key) for key, (before, _) in touched.items() if isinstance(before, ExpiredCell)
        ]
        yield from args.report.notifications
        return
    entry = find(args[0]) or INTERNAL.get(args[0].upper())
    event = entry.event if entry else args[0].decode("latin-1").lower()
    data_type = TYPE_BY_GROUP.get(entry.group) if entry else None
    for key, (before, now) in touched.items() if event else ():
        if before.__class__ is ExpiredCell:
            yield "x", "expired", key
            if now[0] is None:
                continue
            before = ABSENT  # noqa: PLW2901 - the command found no key
        change = KeyChange(args, key, before, now)
        for name in change.events(event) if isinstance(event, str) else event(change):
            yield _CLASS_BY_EVENT.get(name, data_type.event_class if data_type else "g"), name, key
