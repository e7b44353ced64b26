"""Results that the readers of a feed share, because one write may wake thousands of them."""

from bisect import bisect_left
from collections.abc import Hashable
from dataclasses import dataclass, field

from comity.node.feed.cursors import Cursor
from comity.node.feed.query import DEFAULT_COUNT, FeedView
from comity.store.feed.records import decode_page, decoding_work, read_command
from comity.store.machine.state_machine import StateMachine


@dataclass(slots=True)
class SharedWork:
    """A cache that its owner replaces often. Each key names everything that its result depends on."""

    views: dict[Hashable, FeedView] = field(default_factory=dict)
    """The feeds that queries have been checked against."""
    replies: dict[Hashable, bytes] = field(default_factory=dict)
    """The replies with events, by `Reader.question`."""
    replies_ns: int = 0
    """The instant of `replies`. They stay correct later, but a new read would get further."""
    _keys: dict[tuple[int, int, int, int], tuple[int, list[bytes]] | None] = field(default_factory=dict)

    def replies_at(self, now_ns: int) -> dict[Hashable, bytes]:
        """Return the replies of this instant."""
        if now_ns != self.replies_ns:
            self.replies, self.replies_ns = {}, now_ns
        return self.replies

    def may_match(self, number: int, machine: StateMachine, cursor: Cursor, prefix: bytes) -> bool:
        """Return False only if a local replica has all events after `cursor`, and none has `prefix`."""
        position = cursor.positions[number]
        span = number, machine.feed.settings.epoch, position, machine.feed.last_index
        if span not in self._keys:
            self._keys[span] = _changed_keys(machine, position)
        if (found := self._keys[span]) is None:
            return True
        digest, keys = found
        at = bisect_left(keys, prefix)
        return not cursor.agrees_with(number, digest) or (at < len(keys) and keys[at].startswith(prefix))


def _changed_keys(machine: StateMachine, position: int) -> tuple[int, list[bytes]] | None:
    """Return a position's digest and the sorted keys of all events after it, or None after a flush or beyond
    one page.
    """
    (reply,) = machine.read([read_command(position, b"", DEFAULT_COUNT)], 2)
    if reply[:1] != b"$" or decoding_work(reply) or not (page := decode_page(reply)).is_at_end:
        return None
    events = [event for entry in page.entries for event in entry.events]
    keys = [event.key for event in events if event.key is not None]
    return (page.start_digest, sorted(keys)) if len(keys) == len(events) else None
