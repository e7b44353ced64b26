"""Decides to which peers a timer may resend a request."""

from collections.abc import Callable

from comity.replica.effects import NodeId


class Resends:
    """When one request was last sent to each peer. `in_transit` is `CoreContext.in_transit`."""

    def __init__(self, in_transit: Callable[[NodeId, int], bool], first_sent_ns: int) -> None:
        self._in_transit, self._first_sent_ns = in_transit, first_sent_ns
        self._sent_ns: dict[NodeId, int] = {}

    def allow(self, now_ns: int, peer: NodeId) -> bool:
        """Return whether the last copy is no longer under way, and if so count the request as sent again."""
        if self._in_transit(peer, self._sent_ns.get(peer, self._first_sent_ns)):
            return False
        self._sent_ns[peer] = now_ns
        return True
