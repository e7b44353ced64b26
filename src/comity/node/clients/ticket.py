"""The ticket of a request that another node has proxied here; see `comity.store.sessions.tickets`."""

import msgspec


class Ticket(msgspec.Struct, eq=False):
    """Each write of the request must be logged in the request's group, with a `TicketRecord`."""

    channel: bytes
    sequence: int
    positions: dict[int, int]
    """The position of each command in the request, by the `id` of its arguments."""
    replies: list[bytes]
    """The replies so far, apart from those that are still in the connection's output."""
    is_refused: bool = False
    """Whether the log has refused a command, because a ticket was fenced or its channel evicted."""
    spans_groups: bool = False
    """Whether the request has stopped at a script that needs other groups."""
