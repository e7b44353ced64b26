"""Checks the etcd front that the deployment has put beside a node."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from comity.observe.background_tasks import ETCD_FRONT
from comity.observe.log import error_text
from comity.parsing.addresses import host_in
from comity.server.expectations import EXPECT_FRONT_FILE, front_page
from comity.server.tls import Tls

INTERVAL_S = 5.0
TIMEOUT_S = 10.0


async def watch_front(tls: Tls, is_standby: Callable[[], bool], log_event: Callable[..., None]) -> None:
    """Log when the expected front fails, and when it recovers or is no longer expected."""
    reported = ""
    while True:
        await asyncio.sleep(INTERVAL_S)
        error = await _front_error(tls, front_page(is_standby()))
        if error and not reported:
            log_event(ETCD_FRONT.failure_event, error=error)
        elif reported and not error:
            log_event(ETCD_FRONT.recovery_event)
        reported = error


async def _front_error(tls: Tls, page: str) -> str:
    address = file = tls.path(EXPECT_FRONT_FILE)
    try:
        address = Path(file).read_text().strip()
        host, port = host_in(address), int(address.rpartition(":")[2])
        async with asyncio.timeout(TIMEOUT_S):
            reader, writer = await asyncio.open_connection(host, port, ssl=tls.outgoing_context)
            try:
                writer.write(f"GET {page} HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
                is_healthy = (await reader.readline()).split()[1:2] == [b"200"]
            finally:
                writer.transport.abort()
    except FileNotFoundError:
        return ""
    except (OSError, ValueError) as error:
        return f"{address}: {error_text(error)}"
    return "" if is_healthy else f"{address} runs, but is not healthy"
