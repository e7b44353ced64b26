"""Builds a batch's ticket records, which make the log keep the replies to proxied writes and pops."""

from collections.abc import Iterable

from msgspec.structs import replace

from comity.node.clients.request import ClientRequest
from comity.store.payloads.batches import TicketRecord
from comity.store.sessions.tickets import max_recorded_bytes, recorded_attempt, within
from comity.store.state.context import CommandContext


class TicketRecordBuilder:
    """The ticket records of one batch, or of one commit of scripts."""

    def __init__(self, state: CommandContext) -> None:
        self._table = state.clients
        self._bytes_left = max_recorded_bytes(state.limits)
        self.records: list[TicketRecord] = []

    def add_requests(self, requests: Iterable[ClientRequest]) -> None:
        """Add the records of all requests of a batch."""
        at = 0
        for request in requests:
            session = request.session
            if session.ticket is not None:
                self._add(request, request.commands[0], at, request.count, [])
            elif request.pop_ticket is not None:
                self._add_pop(request.pop_ticket, at, request.pop_position)
            for record in session.ticket_records:
                self.records.append(replace(record, at=at, replies=self._kept(record.replies)))
            at += request.count

    def _add_pop(self, ticket: tuple[bytes, int], at: int, position: int) -> None:
        """Add the record for a pop. It joins that of the preceding command, if it is next in its ticket."""
        last = self.records[-1] if self.records else None
        if last and last.channel == ticket[0] and last.count == at - last.at == position - last.position:
            self.records[-1] = replace(last, count=last.count + 1)
        else:
            self.records.append(TicketRecord(*ticket, at, 1, position, [], is_shared=True))

    def add_scripts(self, request: ClientRequest, first: list[bytes], replies: list[bytes]) -> None:
        """Add the record for consecutive scripts of one sender, which begin with the command `first`."""
        self._add(request, first, 0, 0, replies)

    def _add(
        self, request: ClientRequest, first: list[bytes], at: int, count: int, replies: list[bytes]
    ) -> None:
        ticket, is_shared = request.session.ticket, request.session.is_shared
        assert ticket is not None
        position = ticket.positions[id(first)]
        # Earlier reads and rejections are recorded too, because they cannot be repeated after this write.
        if position and len(answered := ticket.replies + request.unsent_replies) >= position:
            attempt = recorded_attempt(self._table, ticket.channel, ticket.sequence)
            earlier = answered[len(attempt.replies) : position] if attempt else []
            position, replies = position - len(earlier), earlier + replies
        self.records.append(
            TicketRecord(ticket.channel, ticket.sequence, at, count, position, self._kept(replies), is_shared)
        )

    def _kept(self, replies: list[bytes]) -> list[bytes]:
        replies = within(replies, self._bytes_left)
        self._bytes_left -= sum(map(len, replies))
        return [*map(bytes, replies)]  # A `ScriptFailure` cannot be encoded.
