"""What one address, or one user, may take: connections, requests and bytes; and who may connect at all.

Who asks too fast is read from more slowly, and refused nothing.
"""

from __future__ import annotations

import ipaddress
from collections import Counter
from collections.abc import Callable
from heapq import heappop, heappush

import msgspec

from comity.node.clients.connection import Connection
from comity.node.runtime.config import SECOND_NS
from comity.node.runtime.context import NodeContext
from comity.node.runtime.dynamic_config import networks
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER

NOT_ALLOWED = b"-NOPERM connections from your address are not allowed: see the setting comity-allow\r\n"
TOO_MANY = b"-ERR max number of clients reached for your address: see comity-connections-per-address\r\n"


MOST_BUCKETS = 10_000


class TokenBucket(msgspec.Struct, eq=False):
    """What a user may still take at once."""

    requests: float
    size: float
    at_ns: int


class RateLimiter:
    """The limits of one node. resume: has a connection be read from again."""

    def __init__(self, context: NodeContext, resume: Callable[[int], None]) -> None:
        self.context = context
        self.resume = resume
        self.rated = False
        """Whether users may only take so much a second."""
        self._allowed: list[ipaddress.IPv4Network | ipaddress.IPv6Network] = []
        self._buckets: dict[bytes, TokenBucket] = {}
        self._due: list[tuple[int, int]] = []
        self.timer = context.timers.register(TimerId.RATE_LIMITS, self.wake)
        self._connections: Counter[str] = Counter()
        context.settings.watch(self._configure)

    def _configure(self) -> None:
        settings = self.context.settings
        self._allowed = networks(settings.text("comity-allow"))
        self._most = settings.number("comity-connections-per-address")
        self._requests = settings.number("comity-requests-per-user")
        self._bytes = settings.number("comity-bytes-per-user")
        self.rated = bool(self._requests or self._bytes)

    # -- who connects

    def admit(self, address: str) -> bytes | None:
        """Somebody connects; why he may not. Whoever is on this machine always may."""
        host = address.rpartition(":")[0]
        self._connections[host] += 1
        found = _parsed(host)
        if found is None:
            return None
        if not self.allows(host):
            return NOT_ALLOWED
        return TOO_MANY if self._most and self._connections[host] > self._most else None

    def allows(self, host: str) -> bool:
        """Whether anybody may connect from there."""
        found = _parsed(host) if self._allowed else None
        return found is None or any(found in network for network in self._allowed)

    def left(self, address: str) -> None:
        """Somebody is gone."""
        host = address.rpartition(":")[0]
        self._connections[host] -= 1
        if self._connections[host] <= 0:
            del self._connections[host]

    # -- how fast

    def pace(self, connection: Connection, requests: int, size: int) -> bool:
        """A client has sent so much; whether nothing more is to be read of it for a while."""
        name = connection.rights.name if connection.rights is not None else b""
        now = self.context.now_ns
        bucket = self._buckets.get(name)
        if bucket is None:
            if len(self._buckets) >= MOST_BUCKETS:
                self._buckets.clear()  # Of users who are gone, most of them.
            bucket = self._buckets[name] = TokenBucket(self._requests, self._bytes, now)
        passed_s = (now - bucket.at_ns) / SECOND_NS
        bucket.at_ns = now
        bucket.requests = min(self._requests, bucket.requests + passed_s * self._requests) - requests
        bucket.size = min(self._bytes, bucket.size + passed_s * self._bytes) - size
        wait_s = max(
            -bucket.requests / self._requests if self._requests else 0.0,
            -bucket.size / self._bytes if self._bytes else 0.0,
        )
        if wait_s <= 0:
            return False
        heappush(self._due, (now + int(wait_s * SECOND_NS), connection.number))
        self.timer.set(self._due[0][0])
        return True

    def wake(self) -> None:
        """That time has come."""
        while self._due and self._due[0][0] <= self.context.now_ns:
            self.resume(heappop(self._due)[1])
        self.timer.set(self._due[0][0] if self._due else NEVER)


def _parsed(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """An address elsewhere; None for one of this machine."""
    try:
        found = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return None
    return None if found.is_loopback else found
