"""A front of etcd's API in a thread of the test's process."""

import asyncio
import threading
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from types import SimpleNamespace

from comity.chaos.ports import free_ports
from comity.etcd.front import Front
from comity.etcd.options import FrontOptions

TIMEOUT_S = 60


@contextmanager
def front_on(url, *, waits=True, **options):
    """Run a front on a free port. Yield its `address`, `front`, `loop` and logged `events`, and `ready`, a
    future. With `waits`, wait until it serves, or raise why it does not.
    """
    running = SimpleNamespace(events=[], ready=Future())
    started = Future()

    async def serve():
        settings = FrontOptions(url, **{"listen": f"127.0.0.1:{free_ports(1)[0]}", **options})
        running.front = Front(settings, lambda event, **fields: running.events.append((event, fields)))
        running.address, running.loop = f"127.0.0.1:{running.front.port}", asyncio.get_running_loop()
        started.set_result(asyncio.current_task())
        with suppress(asyncio.CancelledError):
            await running.front.run(lambda: running.ready.set_result(None))

    def run():
        try:
            asyncio.run(serve())
        except Exception as error:
            if running.ready.done():
                raise
            (running.ready if started.done() else started).set_exception(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    task = started.result(TIMEOUT_S)
    try:
        if waits:
            running.ready.result(TIMEOUT_S)
        yield running
    finally:
        with suppress(RuntimeError):  # The loop has ended.
            running.loop.call_soon_threadsafe(task.cancel)
        thread.join(TIMEOUT_S)
