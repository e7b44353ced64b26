"""The messages of `comity.node.commands.pubsub.event_relay`."""

import msgspec

KIND_EVENT_INTEREST = 195
"""An `EventInterest`."""
KIND_ENTRY_EVENTS = 196
"""The `EntryEvents` of the group to which the message is addressed."""


class EventInterest(msgspec.Struct, frozen=True, array_like=True):
    """What a node wants to hear of all groups except those that it holds. It repeats this periodically."""

    incarnation: int
    sequence: int
    epoch: int
    """The `sequence` since which the node has been listening without a break."""
    wants_events: bool
    wants_keys: bool
    held_groups: tuple[int, ...]


class EntryEvents(msgspec.Struct, frozen=True, array_like=True):
    """The changes of the log entry `index`. The entries between `after` and that one had none to report.

    For a group in an external backend, `index` counts the sender's messages.
    """

    interest: tuple[int, int]
    """The receiver's incarnation and `EventInterest.epoch`."""
    after: int
    index: int
    term: int
    database: int
    events: list[tuple[str, str, bytes]]
    """The class, name and key of each keyspace notification."""
    keys: list[bytes] | None
    """The keys to invalidate in client-side caches, or None for all."""
    is_last: bool = False
    """Whether the group has handed over all its keys, so that no client's write follows."""
