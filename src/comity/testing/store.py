"""An empty store for one test.

A store is replaced, not cleaned. A list of commands that undo a test would have to grow with every feature,
and a test can change the users so that those commands are refused.
"""

import asyncio
from concurrent.futures import Future
from typing import Self

from comity.chaos.ports import free_ports
from comity.server.driver import AsyncioDriver
from comity.server.embedded.store import Embedded


class Store(Embedded):
    """An embedded store in memory that also serves Redis clients at `url`.

    It listens on `port` of 127.0.0.1. The default is a new port for each store, so that the clients of an
    earlier one do not reconnect to it. Raises `StartError` if the port is invalid or in use.
    """

    def __init__(self, *, port: int = 0) -> None:
        self.port: int = port or free_ports(1)[0]
        self.url: str = f"redis://127.0.0.1:{self.port}"
        """The URL for `comity.connect` or any Redis client."""
        super().__init__(":memory:", {"engine": "memory", "redis": f"127.0.0.1:{self.port}"})
        listening: Future[int] = Future()
        try:
            self.call(self._listen, listening)
            self.node.redis_port = listening.result()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def _listen(self, listening: Future[int]) -> None:
        assert self.node.driver is not None
        self._ending = asyncio.create_task(self._end_on_close(self.node.driver))
        try:
            listening.set_result(self.node.driver.clients.listen(self.node.settings.redis))
        except Exception as error:  # noqa: BLE001  # Passed to the caller's thread.
            listening.set_exception(error)

    async def _end_on_close(self, driver: AsyncioDriver) -> None:
        """Cut short the graceful stop, which would give connected workers seconds to finish their jobs."""
        assert self._close_requested is not None
        await self._close_requested.wait()
        driver.clients.disconnect_all()
        driver.ended.set()
