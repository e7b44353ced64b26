"""Lets the admin port's requests share the event loop with the node, one short step at a time."""

import asyncio
from collections.abc import Callable, Iterator

from comity.node.clients.pacing import SLICE_NS
from comity.units import SECOND_NS

SLICE_S = SLICE_NS / SECOND_NS


class AdminTurns:
    """Runs steps in order of arrival. After each, the node has the loop for as long, up to one slice."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._next_s = 0.0
        self._is_closed = False

    def close(self) -> None:
        """Cancel each request at its next step, which might read the storage engine after it is closed."""
        self._is_closed = True

    async def run[*Args, Result](self, step: Callable[[*Args], Result], *args: *Args) -> Result:
        """Call `step` when it is its turn, and return its result."""
        loop = asyncio.get_running_loop()
        async with self._lock:
            await asyncio.sleep(self._next_s - loop.time())
            if self._is_closed:
                raise asyncio.CancelledError
            began_s = loop.time()
            try:
                return step(*args)
            finally:
                self._next_s = loop.time() + min(SLICE_S, loop.time() - began_s)

    async def collect[Result](self, items: Iterator[Result]) -> list[Result]:
        """Return all items, of which each turn produces as many as fit into a slice."""
        loop = asyncio.get_running_loop()
        found: list[Result] = []

        def is_finished_after_slice() -> bool:
            end_s = loop.time() + SLICE_S
            for item in items:
                found.append(item)
                if loop.time() >= end_s:
                    return False
            return True

        while not await self.run(is_finished_after_slice):
            pass
        return found
