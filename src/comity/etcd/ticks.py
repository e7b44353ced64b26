"""The ticks with which the map ends leases, and sweeps compacted versions and large deletions."""

import asyncio
import time
from contextlib import suppress
from typing import Any

from comity.etcd import errors
from comity.etcd.lanes import Words
from comity.etcd.link import Link
from comity.etcd.wire.calls import CallError
from comity.store.types.revisioned.leases import MAX_STEP_MS

INTERVAL_S = 0.3
MIN_PAUSE_S = 0.02


class Ticker:
    """Ticks while the map needs it. Otherwise it only reads, since another client may grant a lease."""

    def __init__(self, link: Link) -> None:
        self._link = link
        self._may_sweep = asyncio.Event()

    def wake(self) -> None:
        """Start sweeping at once."""
        self._may_sweep.set()

    async def write_deletion(self, words: Words, size_bytes: int = 0) -> Any:
        """Send a write that may delete many names, and return its reply. It waits for the sweep of an earlier
        large deletion as long as its client does.
        """
        while True:
            with suppress(errors.BusyError):
                return await self._link.writes.submit(words, None, size_bytes)
            self.wake()
            await asyncio.sleep(INTERVAL_S / 3)

    async def run_clock(self) -> None:
        """Tell the map how much time has passed since it showed its lease clock.

        The next tick makes up for the time of a round trip, or leases would last that share longer. It can
        make up only for what lies within `MAX_STEP_MS` of the earlier reading, at which a lease may have been
        renewed just before the reply. So the pause shrinks as round trips grow.
        """
        link, clock, has_leases = self._link, 0, False
        due_s = 0.0  # When the lease clock should have shown `clock`.
        while True:
            pause_s, sent_s = INTERVAL_S, time.monotonic()
            with suppress(CallError):
                if has_leases:
                    elapsed_ms = int((time.monotonic() - due_s) * 1000)
                    reply = await link.renewals.submit((b"REV.TICK", link.key, b"AFTER", clock, elapsed_ms))
                else:
                    reply = await link.read(b"REV.INFO", link.key)
                now_s, moved_s = time.monotonic(), (reply[1] - clock) / 1000
                lag_s = min(now_s - due_s, MAX_STEP_MS / 1000) - moved_s if has_leases and moved_s >= 0 else 0
                clock, due_s, has_leases = reply[1], now_s - max(0, lag_s), bool(reply[2])
                if has_leases and now_s - sent_s < MAX_STEP_MS / 1000:
                    pause_s = max(MIN_PAUSE_S, INTERVAL_S - 2 * (now_s - sent_s))
                if reply[3]:
                    self.wake()
            await asyncio.sleep(pause_s)

    async def run_sweeps(self) -> None:
        """Tick as fast as the map answers while it has something to sweep."""
        while await self._may_sweep.wait():
            self._may_sweep.clear()
            with suppress(CallError):
                while (await self._link.write(b"REV.TICK", self._link.key))[3]:
                    pass
