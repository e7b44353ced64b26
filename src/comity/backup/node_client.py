"""The backup's connections to the nodes. A slow or dead node does not delay requests to the others."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Protocol

import msgspec
import redis

from comity.node.runtime.backup_messages import Changed, Request, encode

REPLY_TIMEOUT_S = 1.0
DISCONNECT_AFTER_S = 10.0
"""A connection that still owes a reply this long after its last request is closed."""


class Nodes(Protocol):
    """The backup's interface to the nodes, by address, and to the clock, so that tests can simulate both."""

    last_error: str
    """The most recent error."""

    def connect_to(self, addresses: Collection[str]) -> list[str]:
        """Keep connections to exactly these addresses, and return those that are ready for a request."""

    def request(
        self, requests: Mapping[str, Request], kind: Any, within_s: float = REPLY_TIMEOUT_S
    ) -> dict[str, Any]:
        """Send the requests concurrently. Return the replies that arrive in time, decoded as `kind`."""

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds."""

    def now_s(self) -> float:
        """Return the monotonic time in seconds."""

    def sleep(self, seconds: float) -> None:
        """Wait for this many seconds."""


def same_request(addresses: Iterable[str], request: Request) -> dict[str, Request]:
    """Map each address to the same request."""
    return dict.fromkeys(addresses, request)


class Link(msgspec.Struct):
    """A connection to one node, with the number of replies that are still outstanding."""

    connection: Any
    unread_replies: int = 0
    last_request_s: float = 0.0


class RespNodes:
    """Implements `Nodes` over the Redis ports. `connect` opens a redis-py connection to an address."""

    def __init__(self, connect: Callable[[str], Any]) -> None:
        self.last_error = ""
        self._connect = connect
        self._links: dict[str, Link] = {}
        self._dialling: set[str] = set()

    def connect_to(self, addresses: Collection[str]) -> list[str]:
        """Start connecting to any new addresses in the background, and disconnect from all others.

        Return the connected addresses that have no outstanding replies.
        """
        for address, link in list(self._links.items()):
            self._receive(address, 0.0)
            if address not in addresses or (
                link.unread_replies and self.now_s() > link.last_request_s + DISCONNECT_AFTER_S
            ):
                self._disconnect(address, "no answer")
        for address in set(addresses) - self._dialling - set(self._links):
            self._dialling.add(address)
            threading.Thread(target=self._dial, args=(address,), daemon=True).start()
        return [address for address, link in list(self._links.items()) if not link.unread_replies]

    def _dial(self, address: str) -> None:
        try:
            self._links[address] = Link(self._connect(address))
        except (redis.RedisError, OSError, ValueError) as error:
            self.last_error = f"{address}: {error}"
        finally:
            self._dialling.remove(address)

    def _disconnect(self, address: str, reason: object) -> None:
        if (link := self._links.pop(address, None)) is not None:
            self.last_error = f"{address}: {reason}"
            link.connection.disconnect()

    def request(
        self, requests: Mapping[str, Request], kind: Any, within_s: float = REPLY_TIMEOUT_S
    ) -> dict[str, Any]:
        """Send the requests and collect the replies, without waiting for nodes that owe an earlier reply."""
        deadlines = {}
        for address, request in requests.items():
            if (link := self._links.get(address)) is not None:
                self._receive(address, 0.0)
            if link is None or address not in self._links:
                continue
            if link.unread_replies and isinstance(request, Changed):
                continue  # Its reply would be discarded, which costs a scan of all keys.
            try:
                link.connection.send_command("COMITY.BACKUP", encode(request))
            except (redis.RedisError, OSError) as error:
                self._disconnect(address, error)
                continue
            deadlines[address] = 0.0 if link.unread_replies else self.now_s() + within_s
            link.unread_replies, link.last_request_s = link.unread_replies + 1, self.now_s()
        found = {}
        for address, deadline_s in deadlines.items():
            try:
                if (data := self._receive(address, deadline_s)) is not None:
                    found[address] = msgspec.msgpack.decode(data, type=kind)
            except (msgspec.MsgspecError, TypeError, ValueError) as error:
                self._disconnect(address, error)
        return found

    def _receive(self, address: str, deadline_s: float) -> bytes | None:
        """Return the reply to the latest request, or None after an error or a timeout."""
        link, answer = self._links[address], None
        try:
            while link.unread_replies and link.connection.can_read(max(0.0, deadline_s - self.now_s())):
                link.unread_replies -= 1
                try:
                    answer = link.connection.read_response(disable_decoding=True)
                except redis.ResponseError as error:
                    answer, self.last_error = None, f"{address}: {error}"
        except (redis.RedisError, OSError) as error:
            self._disconnect(address, error)
            return None
        return None if link.unread_replies else answer

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    now_s = staticmethod(time.monotonic)

    def sleep(self, seconds: float) -> None:
        time.sleep(max(0.0, seconds))
