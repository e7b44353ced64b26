"""Gives tickets to the blocking pops of this node's own clients; see `store.sessions.tickets`.

A snapshot can take the place of a pop's log entry. The ticket puts the popped element into that snapshot.
"""

from __future__ import annotations

from functools import cached_property

from comity.node.clients.request import ClientRequest
from comity.node.groups.idempotency import ProxyRequestIds
from comity.node.groups.local import LogReplicaBase
from comity.node.runtime.errors import HELD, INDETERMINATE, REPLY_NOT_STORED
from comity.store.sessions.tickets import FENCED, known_attempt


class PopTickets:
    """The tickets of the pops that are submitted to one local replica."""

    def __init__(self, replica: LogReplicaBase) -> None:
        self._replica = replica

    @cached_property
    def _pool(self) -> ProxyRequestIds:
        return ProxyRequestIds(self._replica.context)

    def attach(self, request: ClientRequest) -> None:
        """Give a pop a ticket. Its `finish` gets `HELD` if the pop was not executed and must be repeated."""
        ticket, finish = self._pool.next_ticket(), request.finish
        assert finish is not None
        self._replica.serves_tickets = True
        request.pop_ticket = ticket

        def on_replies(replies: list[bytes]) -> list[bytes] | None:
            request.finish = finish  # Leave no reference cycle.
            return finish([self._end_attempt(request, ticket, replies[0])])

        request.finish = on_replies

    def _end_attempt(self, request: ClientRequest, ticket: tuple[bytes, int], reply: bytes) -> bytes:
        """Free a ticket's channel, and return the reply that counts for its pop."""
        is_lost = reply == INDETERMINATE and request.awaits_outcome(self._replica.context)
        if not is_lost:  # Otherwise `LostPop` needs the record.
            self._pool.free_channel(ticket)
        if reply not in (FENCED, REPLY_NOT_STORED):
            return reply
        # The pop's batch has been applied, so the record is final without a COMITY.SETTLE.
        attempt = known_attempt(self._replica.machine.context.clients, *ticket)
        if attempt is None:
            self._pool.discard_channels()
            return HELD if reply == FENCED else reply
        if attempt.replies:
            return attempt.replies[0] or REPLY_NOT_STORED
        if attempt.is_fenced:  # There was no room for the reply.
            self._pool.release_tickets(self._replica, self._replica.context.bounds.batch_commands)
        return HELD
