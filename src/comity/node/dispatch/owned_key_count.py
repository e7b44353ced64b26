"""DBSIZE while a group still stores keys that a migration has given to another group.

The sum of the groups' counts would have those keys twice. SCAN returns each key from its owner only, so the
node counts the keys of a whole iteration instead.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.clients.forks import act_for_node, fork_of
from comity.node.clients.request import ClientRequest
from comity.node.clients.session import LEVELS
from comity.node.dispatch.local import Commands
from comity.node.dispatch.sub_requests import parse_scan_page
from comity.node.groups.internal_requests import size_of

PAGE_KEYS = 2000

OnReply = Callable[[bytes], None]


@dataclass(eq=False)
class OwnedKeyCount(Commands):
    """Counts the keys for such a DBSIZE."""

    def count(self, request: ClientRequest, done: OnReply) -> None:
        """Pass `done` the reply to an outstanding request."""
        self._scan(request, done, b"0", 0)

    def _scan(self, request: ClientRequest, done: OnReply, cursor: bytes, count: int) -> None:
        fork = fork_of(request.connection, -self.context.next_request_id(), self.context.now_ns)
        act_for_node(fork, LEVELS)  # DBSIZE also counts the keys that its user may not list.
        commands = [[b"SCAN", cursor, b"COUNT", b"%d" % PAGE_KEYS]]
        fork.enqueue(commands, size_of(commands))
        fork.divert_output(partial(self._on_page, request, done, fork, count, self._layout(request)))
        self.clients.defer(fork)

    def _layout(self, request: ClientRequest) -> tuple[int, int]:
        """Return what makes an iteration start again, or continue in other data, if it changes."""
        return self.context.mode_changes, self.router.swap_epochs.get(request.connection.database, 0)

    def _on_page(
        self, request: ClientRequest, done: OnReply, fork: Connection, count: int, layout: tuple[int, int]
    ) -> None:
        if not (replies := fork.take_output()):
            return
        fork.close_internal()
        if replies[0][:1] == b"-":
            done(replies[0])
            return
        cursor, keys = parse_scan_page(replies[0])
        if layout != self._layout(request):
            self._scan(request, done, b"0", 0)
        elif cursor == b"0" or request.connection.closed:
            done(resp.integer(count + len(keys)))
        else:
            self._scan(request, done, cursor, count + len(keys))
