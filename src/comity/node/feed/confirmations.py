"""Confirms that local replicas are part of their groups' present history, before a feed is read from them."""

from collections.abc import Callable

from comity.node.feed.gathering import Result
from comity.node.groups.internal_requests import submit_or_fail
from comity.node.groups.local import LogReplicaBase
from comity.store.feed.records import NEWEST, decode_page, read_command

_Waiters = list[Callable[[Result], None]]


class Confirmations:
    """Linearizable reads without events. The requests of one instant share them.

    What a replica has applied is committed. But if the other servers have since returned to a disk snapshot,
    it belongs to an abandoned history, and only they can tell.
    """

    def __init__(self) -> None:
        self._pending: dict[tuple[LogReplicaBase, int], _Waiters] = {}

    def request(self, replica: LogReplicaBase, now_ns: int, done: Callable[[Result], None]) -> None:
        """Pass `done` the result of a linearizable read of the replica."""
        if (key := (replica, now_ns)) in self._pending:
            self._pending[key].append(done)
            return

        def on_replies(found: list[bytes]) -> None:
            result = decode_page(found[0]) if found[0][:1] == b"$" else found[0]
            for waiter in self._pending.pop(key):
                waiter(result)

        self._pending[key] = [done]
        submit_or_fail(replica, [read_command(NEWEST, b"", 1)], on_replies)
