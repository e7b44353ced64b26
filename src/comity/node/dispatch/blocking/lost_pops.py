"""Recovers the reply to a pop whose group or replica was replaced while this node was cut off.

Migrations copy tickets along with the keys, so the present owner of the key has the reply.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from comity.node.clients.manager import ClientManager
from comity.node.clients.request import ClientRequest
from comity.node.clients.session import Session
from comity.node.groups.base import ActiveGroup, GroupHandle
from comity.node.groups.internal_requests import new_session, submit
from comity.node.runtime.errors import HELD, INDETERMINATE
from comity.store.commands.settlement import SETTLE, settled_replies


@dataclass(eq=False)
class LostPop:
    """A pop with a ticket, which the group `group_id` has given up while its client still waits."""

    clients: ClientManager
    request: ClientRequest
    group_id: int
    find_owner: Callable[[], GroupHandle]
    retry_later: Callable[[LostPop], None]

    def settle(self) -> None:
        """Ask the owner of the key for the reply, and deliver it."""
        owner, context = self.find_owner(), self.clients.context
        if not (isinstance(owner, ActiveGroup) and owner.has_log and self.request.awaits_outcome(context)):
            self._deliver(INDETERMINATE)
            return
        assert self.request.pop_ticket is not None
        sender, (channel, sequence) = new_session(context), self.request.pop_ticket
        done = partial(self._on_settled, owner, sender.session)
        if submit(owner, [[SETTLE, channel, b"%d" % sequence]], done, sender):
            self.retry_later(self)

    def _on_settled(self, owner: GroupHandle, session: Session, results: list[bytes]) -> None:
        if results[0][:1] != b"$":
            self.retry_later(self)
        elif (known := settled_replies(results[0])) and self.request.pop_position < len(known):
            owner.advance_session(session)
            self.request.session.include(session)
            self._deliver(known[self.request.pop_position] or INDETERMINATE)
        else:
            # Another group may have got the key without the ticket, as after a drop or SWAPDB.
            has_ticket = known or (known is not None and owner.number == self.group_id)
            self._deliver(HELD if has_ticket else INDETERMINATE)

    def _deliver(self, reply: bytes) -> None:
        self.request.done = False
        self.clients.deliver([self.request], [reply])
