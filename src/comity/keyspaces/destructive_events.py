"""The catalogue's list of destructive commands: flushes, SWAPDB and keyspace drops.

An event is added before its command runs, so that no command can take effect without one. Afterwards it is
marked as done, or removed if the command certainly did nothing. If the node never learns the outcome, the
event stays as it is. A flush that only repeats an earlier one merges into its event once both are done.
"""

from collections import Counter
from collections.abc import Iterable

from msgspec import UNSET
from msgspec.structs import replace

from comity.formats.keyspace_names import key_prefix
from comity.keyspaces.catalogue import Catalogue, DestructiveEvent, DestructiveLog

MAX_EVENTS = 64
"""The number of events that the catalogue keeps. As many again may wait for their outcome."""
MAX_MERGED = 64
"""How many numbers of merged events an event keeps."""


def log_of(catalogue: Catalogue) -> DestructiveLog:
    """Return the catalogue's events."""
    return catalogue.destructive if isinstance(catalogue.destructive, DestructiveLog) else DestructiveLog()


def label_of(keyspace: str, database: int) -> str:
    """Return how to call an affected keyspace in text for people."""
    return f"keyspace {keyspace}" if key_prefix(keyspace) else f"database {database}"


def affected_text(event: DestructiveEvent) -> str:
    """Return the databases and keyspaces that an event has affected, in text for people."""
    ordered = sorted(event.keyspaces, key=lambda each: (bool(key_prefix(each[0])), each[1]))
    return ", ".join(label_of(name, database) for name, database in ordered)


def token_with_index(token: str, index: int) -> str:
    """Return the token of an FT.DROPINDEX DD. It names the index, and keeps its length."""
    return f"{index:x}/{token}"[: len(token)]


def index_of(event: DestructiveEvent) -> int:
    """Return the number of the index that an event has dropped, or 0 if it does not say."""
    return int(event.token.rpartition("/")[0] or "0", 16)


def marker_of(event: DestructiveEvent, group: int) -> bytes:
    """Return what marks an event in a group's log. In the metadata group, a restore looks for the token in
    the catalogue, and must not find it earlier.
    """
    return (event.token if group else event.token[::-1]).encode()


def find(catalogue: Catalogue, token: str) -> DestructiveEvent | None:
    """Return the event with this token, or None."""
    return next((event for event in log_of(catalogue).events if event.token == token), None)


def find_number(events: Iterable[DestructiveEvent], number: int) -> DestructiveEvent | None:
    """Return the event with this number, or the one into which it has merged, or None."""
    for each in events:
        if each.number == number or (each.flush is not UNSET and number in each.flush.merged):
            return each
    return None


def with_event(catalogue: Catalogue, event: DestructiveEvent) -> Catalogue:
    """Number an event and add it. Return the same catalogue if it has the event already."""
    if find(catalogue, event.token) is not None:
        return catalogue
    log = log_of(catalogue)
    event = replace(event, number=log.last_number + 1)
    events = (*_trimmed(list(log.events), 2 * MAX_EVENTS), event)
    return replace(catalogue, destructive=DestructiveLog(events, event.number))


def with_outcome(catalogue: Catalogue, token: str, is_done: bool, repeats: tuple[int, ...] = ()) -> Catalogue:
    """Mark an event as done, or remove it. Return the same catalogue if that has happened already.
    For `repeats`, see `MergeableFlush`.
    """
    log, found = log_of(catalogue), find(catalogue, token)
    if found is None or found.is_done:
        return catalogue
    if is_done:
        flush = UNSET if found.flush is UNSET else replace(found.flush, repeats=repeats)
        done = replace(found, is_done=True, flush=flush)
        events = _trimmed(_merged(done if each is found else each for each in log.events), MAX_EVENTS)
    else:
        events = [each for each in log.events if each is not found]
    return replace(catalogue, destructive=replace(log, events=tuple(events)))


def _merged(events: Iterable[DestructiveEvent]) -> list[DestructiveEvent]:
    """Merge each flush into an event that it repeats. One with an unknown outcome cannot stand for others."""
    kept: dict[int, DestructiveEvent] = {}
    for event in events:
        repeats, merged = ((), ()) if event.flush is UNSET else (event.flush.repeats, event.flush.merged)
        for number in repeats:
            first = find_number(kept.values(), number)
            if first is not None and first.is_done and first.flush is not UNSET:
                numbers = (*first.flush.merged, event.number, *merged)[-MAX_MERGED:]
                kept[first.number] = replace(first, flush=replace(first.flush, merged=numbers))
                break
        else:
            kept[event.number] = event
    return list(kept.values())


def _trimmed(events: list[DestructiveEvent], limit: int) -> list[DestructiveEvent]:
    """Remove the oldest events of the most frequent kind, so that an application that keeps flushing its
    cache does not displace the one FLUSHALL that was a mistake.
    """
    while len(events) > limit:
        kinds = [(event.command, event.keyspaces, event.user) for event in events]
        del events[kinds.index(Counter(kinds).most_common(1)[0][0])]
    return events
