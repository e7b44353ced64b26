"""Opens outgoing asyncio connections in two steps: the DNS lookup, and then a timed attempt per address.

asyncio does both in one call, so a timeout around it never lets a slow lookup finish. A resolver waits 5 s by
default before it tries its second server, which is longer than a useful connection timeout.
"""

import asyncio
import ipaddress
import os
import socket
import ssl
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future

LOOKUP_TIMEOUT_S = 60.0
REFRESH_WAIT_S = 0.1
"""How long `KnownHost` waits for a new DNS answer if it has an earlier one."""

_lookups: dict[str, Future[list[str]]] = {}
"""The lookups in progress, by name. Callers share them, so a hanging resolver costs one thread a name."""
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_lookups.clear)  # Their threads do not exist in the child.


async def resolve(host: str) -> list[str]:
    """Return the IP addresses of a host, in the order to try them. Raises `OSError`."""
    if getattr(asyncio.get_running_loop(), "is_simulated", False):
        return [host]  # The loop of `SimulatedCluster.run_async` connects by name.
    try:
        ipaddress.ip_address(host)
    except ValueError:
        pass
    else:
        return [host]
    try:
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            return await asyncio.wrap_future(_start_lookup(host))
    except TimeoutError:
        raise TimeoutError(f"the DNS lookup of {host} took more than {LOOKUP_TIMEOUT_S:g} s") from None


class KnownHost:
    """The IP addresses of a host that is dialled repeatedly. They stay usable while DNS is down or hangs."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.addresses: Sequence[str] = ()
        self.is_current = False
        """Whether `addresses` is the answer to the latest lookup."""
        self._was_resolved = False
        self._lookup: asyncio.Task[OSError | None] | None = None

    def suggest(self, address: str) -> None:
        """Use an IP address from which the host has connected, until DNS answers for the first time."""
        if address and not self._was_resolved:
            self.addresses = [address]

    async def refresh(self) -> Sequence[str]:
        """Look the host up, and return its addresses. A slow answer is kept for the next call. Raises
        `OSError` only if no address is known.
        """
        if self._lookup is None or self._lookup.done():
            self.is_current, self._lookup = False, asyncio.create_task(self._look_up())
        while True:
            await asyncio.wait([self._lookup], timeout=REFRESH_WAIT_S)
            if self.addresses:
                return self.addresses
            if self._lookup.done():
                raise self._lookup.result() or OSError(f"{self.name} has no address")

    async def _look_up(self) -> OSError | None:
        try:
            self.addresses = await resolve(self.name)
        except OSError as error:
            return error
        self.is_current = self._was_resolved = True
        return None

    def close(self) -> None:
        """Stop waiting for a lookup."""
        if self._lookup is not None:
            self._lookup.cancel()


def _start_lookup(host: str) -> Future[list[str]]:
    """Return the lookup of this name that is in progress, or start one."""
    new: Future[list[str]] = Future()
    new.set_running_or_notify_cancel()  # A caller that gives up must not cancel it for the others.
    if (lookup := _lookups.setdefault(host, new)) is new:
        # In the loop's small thread pool, names that hang would delay all others, and the process's exit.
        try:
            threading.Thread(target=_look_up, args=(host, new), name="comity-dns", daemon=True).start()
        except RuntimeError as error:
            del _lookups[host]
            new.set_exception(OSError(f"the DNS lookup of {host} failed: {error}"))
    return lookup


def _look_up(host: str, lookup: Future[list[str]]) -> None:
    try:
        try:
            found = socket.getaddrinfo(host or None, 0, type=socket.SOCK_STREAM)
        finally:
            del _lookups[host]
        lookup.set_result(list(dict.fromkeys(_ip_address(entry[4]) for entry in found)))
    except (OSError, ValueError) as error:
        lookup.set_exception(OSError(f"the DNS lookup of {host} failed: {error}"))


def remote_ip(transport: asyncio.BaseTransport) -> str:
    """Return the IP address at the other end of a connection, or "" if it has been lost."""
    place = transport.get_extra_info("peername")
    return _ip_address(place) if place else ""


def _ip_address(place: Sequence[object]) -> str:
    """Return the IP address in a socket address, with the zone that a link-local IPv6 address needs."""
    return f"{place[0]}%{place[3]}" if len(place) == 4 and place[3] else str(place[0])


async def connect_to_any[Connection](
    addresses: Sequence[str], connect: Callable[[str], Awaitable[Connection]], timeout_s: float | None
) -> Connection:
    """Call `connect` with each IP address until one call succeeds within `timeout_s`. Raises `OSError`.

    The error is `ConnectionRefusedError` only if every address refused, because callers take that as proof
    that the process is down.
    """
    errors: list[OSError] = []
    for address in addresses:
        try:
            async with asyncio.timeout(timeout_s):
                return await connect(address)
        except TimeoutError:
            errors.append(TimeoutError(f"the connection to {address} timed out"))
        except ssl.SSLError, ConnectionResetError, ConnectionAbortedError:
            raise  # The host was reached.
        except OSError as error:
            errors.append(error)
    raise next((error for error in errors if not isinstance(error, ConnectionRefusedError)), errors[0])


async def open_stream(
    host: str, port: int, tls: ssl.SSLContext | None, timeout_s: float, addresses: Sequence[str] = ()
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Like `asyncio.open_connection`, with a timeout that excludes the lookup. `addresses` replaces that."""
    name = host if tls is not None else None
    return await connect_to_any(
        addresses or await resolve(host),
        lambda address: asyncio.open_connection(address, port, ssl=tls, server_hostname=name),
        timeout_s,
    )
