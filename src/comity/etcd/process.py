"""A front as a process: its event loop, log and signals."""

import asyncio
import gc
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import uvloop

from comity.etcd.front import Front
from comity.etcd.options import FrontOptions
from comity.observe.log import EventLog, level_of
from comity.ops.local.child import Parent

PARENT_POLL_S = 0.5


def run_front(options: FrontOptions, parent_pid: int, on_ready: Callable[[str], None]) -> None:
    """Serve until SIGINT, SIGTERM or the exit of a parent. `on_ready` gets the URL. Raise `StartError`."""
    log = EventLog()

    def log_event(event: str, **fields: Any) -> None:
        log.emit(level_of(event, fields), event, time.monotonic_ns(), **fields)

    async def serve() -> None:
        front = Front(options, log_event)
        serving = asyncio.create_task(front.run(lambda: on_ready(front.url)))

        def stop() -> None:
            if not serving.cancelling():
                serving.cancel()

        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stop)
        parent = Parent(parent_pid)
        while not serving.done():
            if parent.gone:
                stop()
            await asyncio.wait([serving], timeout=PARENT_POLL_S)
        with suppress(asyncio.CancelledError):
            await serving

    gc.freeze()  # The imported modules need no collection.
    uvloop.run(serve())
