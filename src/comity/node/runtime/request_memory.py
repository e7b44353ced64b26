"""The one account for the memory that requests hold on a node.

Each component keeps its own count, and the account asks for it. So a small request, which never consults the
account, pays nothing for it.

Separate limits for each stage of a request would add up to several times the budget, and an error or a
disconnect would hit whichever client comes next. Instead, each use may have what the others leave, and at
least 1/16 of the account, so none waits for another. When a use has no room, its large requests take turns,
and one can always proceed. A read's reply without room is discarded, and the read runs again in its turn.
Other replies cannot be produced again; see `dispatch.reply_forecast`.

Rejected alternatives:

- Reserving memory for every request. Each GET would pay, and a gateway does not know the sizes of keys.
- Assuming that an unknown reply is large. Every new connection's first script would wait for slow readers.
- One line for all uses. An idle cursor, or a client that does not read, would stop all large writes.
- Waiting while holding a part. Requests that each have half of what they need would wait forever.
- Dropping slow readers to make room. That turns a delay for one client into an error for another.
- Stopping scripts and transactions by free memory. Their outcome must be the same on every replica.
"""

from collections.abc import Callable
from enum import Enum, auto

SMALL_BYTES = 64 << 10
"""A request or reply up to this size never waits for memory."""
MEDIUM_BYTES = 2 << 20
"""One up to this size has a reserve, so that it need not wait behind larger ones."""
FLOOR_DIVISOR = 16
"""Whatever the other uses hold, each may have the limit divided by this. So none waits for another."""


class Use(Enum):
    """What requests hold memory for."""

    COMMANDS = auto()
    """Requests that are arriving, queued or being replicated, and open transactions."""
    READ_AHEAD = auto()
    """The unparsed requests of clients that do not read their replies yet."""
    LONG_TASKS = auto()
    """Large reads, searches and long scripts in progress; see `server.time_slices`."""
    AGGREGATIONS = auto()
    TRANSIT = auto()
    """Data that waits for other shards, for the link to a peer, or for a client of the admin port."""
    REPLIES = auto()
    """Replies and pushes that clients have not read."""


class RequestMemory:
    """The sum of what all requests hold."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.has_large_data = False
        """Whether the node has handled more than `SMALL_BYTES` at once. Until then, no reply is forecast."""
        self.free_listeners: list[Callable[[int], None]] = []
        """Called by `note_freed` with the size, if it is large. They may run in the middle of a turn."""
        self._counts: list[tuple[Use, Callable[[], int]]] = []

    def track(self, use: Use, held_bytes: Callable[[], int]) -> None:
        """Include a component's count, for the life of the node."""
        self._counts.append((use, held_bytes))

    def note_size(self, size_bytes: int) -> None:
        """Record the size of a request, batch, message or reply, for `has_large_data`."""
        self.has_large_data |= size_bytes > SMALL_BYTES

    def note_freed(self, size_bytes: int) -> None:
        """Report that a request has freed one form of its data, and is about to copy another."""
        if size_bytes > MEDIUM_BYTES:
            for listener in self.free_listeners:
                listener(size_bytes)

    @property
    def floor_bytes(self) -> int:
        """The least `share` of any use."""
        return self.limit_bytes // FLOOR_DIVISOR

    @property
    def has_large_requests(self) -> bool:
        """Whether the requests in progress hold more than `MEDIUM_BYTES`."""
        return sum([held_bytes() for _, held_bytes in self._counts]) > MEDIUM_BYTES

    def share(self, use: Use) -> int:
        """Return how many bytes a use may hold now: what the others leave."""
        others = sum([held_bytes() for each, held_bytes in self._counts if each is not use])
        return max(self.floor_bytes, self.limit_bytes - others)
