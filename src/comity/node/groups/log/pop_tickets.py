"""Gives tickets to the blocking pops of this node's own clients; see `store.sessions.tickets`.

A snapshot can take the place of a pop's log entry. The ticket puts the popped element into that snapshot.
Recording a ticket costs each replica more than a pop does, so the pops of one batch share one.
The log fences it once the replies are large, so that it keeps the reply of every pop that it executes.
"""

from functools import cached_property

import msgspec

from comity.node.clients.request import ClientRequest
from comity.node.groups.idempotency import ProxyRequestIds
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.log.batching import BatchBuilder
from comity.node.runtime.errors import HELD, INDETERMINATE, REPLY_NOT_STORED
from comity.store.sessions.tickets import FENCED, MAX_SHARED_REPLY_BYTES, known_attempt


class _SharedTicket(msgspec.Struct, eq=False):
    """The ticket of some pops in one batch."""

    ticket: tuple[bytes, int]
    first_place: int
    """The place of the first pop among the requests of the batch."""
    max_count: int
    """The number of replies that are likely to fit."""
    count: int = 0
    users: int = 0
    """The number of pops that may still need the recorded replies."""


class PopTickets:
    """The tickets of the pops that are submitted to one local replica."""

    def __init__(self, replica: LogReplicaBase) -> None:
        self._replica = replica
        self._open: tuple[BatchBuilder, _SharedTicket] | None = None
        """The ticket that further pops of this batch may join."""
        self._reply_bytes = 0
        """The size of the larger recent replies, or 0 before the first."""

    @cached_property
    def _pool(self) -> ProxyRequestIds:
        return ProxyRequestIds(self._replica.context)

    def submit(self, request: ClientRequest, batch: BatchBuilder) -> None:
        """Submit a pop with a ticket, while `batch` is open. If the pop was not executed, its `finish` gets
        `FENCED` if it can be repeated at once, and otherwise `HELD`.
        """
        shared, finish = self._ticket_for(request, batch), request.finish
        assert finish is not None
        request.pop_ticket, request.pop_position = shared.ticket, shared.count
        shared.count += 1
        shared.users += 1

        def on_replies(replies: list[bytes]) -> list[bytes] | None:
            request.finish = finish  # Leave no reference cycle.
            return finish([self._end_attempt(request, shared, replies[0])])

        request.finish = on_replies
        self._replica.submit(request)
        if request.pop_position:  # Adjacent pops need only one ticket record.
            batch.advance_last(shared.first_place + request.pop_position)

    def close(self) -> None:
        """Give further pops a new ticket."""
        self._open = None

    def _ticket_for(self, request: ClientRequest, batch: BatchBuilder) -> _SharedTicket:
        fits = batch.size + request.size <= self._replica.context.bounds.batch_bytes
        if (
            fits
            and self._open
            and self._open[0] is batch
            and (shared := self._open[1]).count < shared.max_count
        ):
            return shared
        self._replica.serves_tickets = True
        room = min(MAX_SHARED_REPLY_BYTES, self._replica.machine.context.limits.clients_answer_bytes)
        shared = _SharedTicket(
            self._pool.next_ticket(), len(batch.requests), room // (self._reply_bytes or room)
        )
        self._open = (batch, shared) if fits else None
        return shared

    def _end_attempt(self, request: ClientRequest, shared: _SharedTicket, reply: bytes) -> bytes:
        """Return the reply that counts for a pop. The last pop of a ticket frees its channel."""
        if self._open and self._open[1] is shared:
            self._open = None
        is_lost = reply == INDETERMINATE and request.awaits_outcome(self._replica.context)
        if not is_lost:  # Otherwise `LostPop` needs the record.
            shared.users -= 1
            if not shared.users:
                self._pool.free_channel(shared.ticket)
        if reply not in (FENCED, REPLY_NOT_STORED):
            self._reply_bytes = max(len(reply), self._reply_bytes * 15 // 16)
            return reply
        # The pop's batch has been applied, so the record is final without a COMITY.SETTLE.
        attempt = known_attempt(self._replica.machine.context.clients, *shared.ticket)
        if attempt is None:
            self._pool.discard_channels()
            return HELD if reply == FENCED else reply
        if request.pop_position < len(attempt.replies):
            return attempt.replies[request.pop_position] or REPLY_NOT_STORED
        if attempt.is_fenced and attempt.replies:  # Earlier pops have filled the ticket.
            return FENCED
        if attempt.is_fenced:  # There was no room for the reply.
            self._pool.release_tickets(self._replica, self._replica.context.bounds.batch_commands)
        return HELD
