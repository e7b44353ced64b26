"""The IP allowlist, connection limits per address, and rate limits per user.

A client that exceeds a rate limit gets no errors. The node delays reading from its socket instead.
"""

import ipaddress
from collections import Counter
from collections.abc import Mapping
from heapq import heappop, heappush

import msgspec

from comity.node.clients.connection import Connection
from comity.node.clients.waits import RATE_LIMIT, Waits
from comity.node.runtime.context import NodeContext
from comity.node.runtime.dynamic_config import parse_networks
from comity.node.runtime.timers import TimerId
from comity.parsing.addresses import host_in
from comity.replica import NEVER
from comity.units import SECOND_NS

ADDRESS_NOT_ALLOWED = (
    b"-NOPERM connections from your address are not allowed: see the setting comity-allow\r\n"
)
TOO_MANY_CONNECTIONS = (
    b"-ERR max number of clients reached for your address: see comity-connections-per-address\r\n"
)


MAX_BUCKETS = 10_000
"""The limit on the number of users with a token bucket. When it is reached, all buckets are reset."""


class TokenBucket(msgspec.Struct, eq=False):
    """A user's remaining requests and bytes as of `at_ns`. While either is negative, the user must wait."""

    remaining_requests: float
    remaining_bytes: float
    at_ns: int


class RateLimiter:
    """The connection and rate limits of one node."""

    def __init__(self, context: NodeContext, waits: Waits, connections: Mapping[int, Connection]) -> None:
        self.context = context
        self._waits, self._connections = waits, connections
        self.has_rate_limits = False
        """Whether any per-user rate limit is set."""
        self._allowed_networks: list[ipaddress.IPv4Network | ipaddress.IPv6Network] = []
        self._buckets: dict[bytes, TokenBucket] = {}
        self._resume_heap: list[tuple[int, int]] = []
        """A heap of (end of the delay, connection number) for the throttled connections."""
        self.timer = context.timers.register(TimerId.RATE_LIMITS, self.on_timer)
        self._connections_by_host: Counter[str] = Counter()
        context.settings.watch(self._configure)

    def _configure(self) -> None:
        settings = self.context.settings
        self._allowed_networks = parse_networks(settings.text("comity-allow"))
        self._max_per_address = settings.number("comity-connections-per-address")
        self._requests_per_s = settings.number("comity-requests-per-user")
        self._bytes_per_s = settings.number("comity-bytes-per-user")
        self.has_rate_limits = bool(self._requests_per_s or self._bytes_per_s)

    # -- connection limits

    def admit(self, address: str) -> bytes | None:
        """Count a new connection, and return an error if it must be rejected. Loopback clients are exempt."""
        host = host_in(address)
        self._connections_by_host[host] += 1
        found = _remote_address(host)
        if found is None:
            return None
        if not self.allows(host):
            return ADDRESS_NOT_ALLOWED
        return (
            TOO_MANY_CONNECTIONS
            if self._max_per_address and self._connections_by_host[host] > self._max_per_address
            else None
        )

    def allows(self, host: str) -> bool:
        """Return whether the allowlist permits connections from `host`."""
        found = _remote_address(host) if self._allowed_networks else None
        return found is None or any(found in network for network in self._allowed_networks)

    def on_disconnect(self, address: str) -> None:
        """Stop counting a closed connection."""
        host = host_in(address)
        self._connections_by_host[host] -= 1
        if self._connections_by_host[host] <= 0:
            del self._connections_by_host[host]

    # -- rate limits

    def charge(self, connection: Connection, requests: int, size: int) -> bool:
        """Charge a client's input to its user, and return whether reading must pause until a timer fires."""
        name = connection.login.permissions.name if connection.login.permissions is not None else b""
        now = self.context.now_ns
        bucket = self._buckets.get(name)
        if bucket is None:
            if len(self._buckets) >= MAX_BUCKETS:
                self._buckets.clear()  # Most of these belong to users that are no longer active.
            bucket = self._buckets[name] = TokenBucket(self._requests_per_s, self._bytes_per_s, now)
        elapsed_s = (now - bucket.at_ns) / SECOND_NS
        bucket.at_ns = now
        bucket.remaining_requests = (
            min(self._requests_per_s, bucket.remaining_requests + elapsed_s * self._requests_per_s) - requests
        )
        bucket.remaining_bytes = (
            min(self._bytes_per_s, bucket.remaining_bytes + elapsed_s * self._bytes_per_s) - size
        )
        # Traffic that no limit applies to is no debt, or a limit that is set later would charge for it.
        if not self._requests_per_s:
            bucket.remaining_requests = 0
        if not self._bytes_per_s:
            bucket.remaining_bytes = 0
        wait_s = max(
            -bucket.remaining_requests / self._requests_per_s if self._requests_per_s else 0.0,
            -bucket.remaining_bytes / self._bytes_per_s if self._bytes_per_s else 0.0,
        )
        if wait_s <= 0:
            return False
        self._waits.begin(connection, RATE_LIMIT)
        heappush(self._resume_heap, (now + int(wait_s * SECOND_NS), connection.number))
        self.timer.set(self._resume_heap[0][0])
        return True

    def on_timer(self) -> None:
        """Resume the connections whose delay has passed."""
        while self._resume_heap and self._resume_heap[0][0] <= self.context.now_ns:
            if connection := self._connections.get(heappop(self._resume_heap)[1]):
                self._waits.end(connection, RATE_LIMIT)
        self.timer.set(self._resume_heap[0][0] if self._resume_heap else NEVER)


def _remote_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse a remote IP address. Return None for a loopback address, or if `host` is not an IP address."""
    try:
        found = ipaddress.ip_address(host.partition("%")[0])
    except ValueError:
        return None
    return None if found.is_loopback else found
