"""A local server that receives alert notifications."""

import asyncio
import json
import socketserver
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any, cast

from comity.server import notifier
from comity.server.host_loop import HostLoop

MESSAGE = {"alert": "slow-disk", "subject": "node 2", "text": "slow", "firing": True, "node": 1}


@contextmanager
def serving(server: socketserver.TCPServer) -> Iterator[int]:
    """Run the server in a thread for the duration of the block, and yield its port."""
    with server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield int(server.server_address[1])
        finally:
            server.shutdown()
            thread.join()


def send_alert(addresses: str) -> tuple[bool, list[dict[str, Any]]]:
    """Send `MESSAGE` to the addresses. Return whether all accepted it, and the log fields of the failures."""
    (is_delivered,), notes = send_alerts(addresses, [MESSAGE])
    return is_delivered, notes


def send_alerts(addresses: str, messages: Iterable[object]) -> tuple[list[bool], list[dict[str, Any]]]:
    """Like `send_alert`, for messages that one notifier gets in turn."""
    notes: list[dict[str, Any]] = []

    async def main() -> list[bool]:
        loop, outcomes = asyncio.get_running_loop(), []
        driver = SimpleNamespace(
            loop=loop,
            log_event=lambda event, **fields: notes.append(fields),
            deliver=lambda stimulus, *given: stimulus(*given),
        )
        alert_notifier = notifier.AlertNotifier("shop", cast("HostLoop", driver))
        for message in messages:
            done: asyncio.Future[bool] = loop.create_future()
            alert_notifier.notify(addresses, json.dumps(message).encode(), done.set_result)
            outcomes.append(await asyncio.wait_for(done, 20))
        return outcomes

    return asyncio.run(main()), notes
