"""Locks: leases that also check their arguments and their keyspace, and that a forked child does not hold."""

from __future__ import annotations

from typing import Any

from comity.blocks._arguments import duration_ns, integer, number, text_bytes
from comity.blocks.coordination.checks import require_safe_keyspace
from comity.client.leases import AsyncLease, Lease, _BaseLease
from comity.client.runtimes import AsyncStore, Flag, Store
from comity.system.forks import after_fork

NOTICE = 0.1
"""A holder that cannot renew stops counting as one this fraction of the lease period before its lease ends.

After a failover to a node whose clock is ahead, the lease expires early by the difference.
"""


class _BaseLock(_BaseLease):
    def __init__(self, store: Store | AsyncStore, name: str, count: int, lease_s: float, holder: str) -> None:
        text_bytes("name", name)
        text_bytes("holder", holder)
        duration_ns("lease_s", lease_s)
        super().__init__(store, name, count=integer("count", count), lease_s=lease_s)
        self._label = holder
        self._is_checked = False
        after_fork(self, _BaseLock._forget)

    @property
    def token(self) -> int:
        """The fencing token: higher than every earlier holder's. 0 before `acquire` and after `release`."""
        return self.number

    @property
    def held(self) -> bool:
        """Whether the lock is still held. That can end at any moment, so protect writes with `token`."""
        return bool(self.number) and self._remaining_s() > 0

    def _remaining_s(self) -> float:
        return self._valid_until_s - self.lease_s * NOTICE - self._runtime.now_s()

    def _forget(self) -> None:
        self._slot_value, self.number, self._is_acquiring = "", 0, False
        self._ended = self._runtime.flag()

    async def _acquire(self, timeout_s: float | None, stop: Flag | None = None) -> bool:
        return await super()._acquire(None if timeout_s is None else number("timeout_s", timeout_s), stop)

    async def _check_keyspace(self) -> None:
        if not self._is_checked:
            await require_safe_keyspace(self._runtime, self._token_counter_key)
            self._is_checked = True

    async def _read_slots(self) -> Any:
        return await self._retry(
            lambda: self._execute("COMITY.AT", "linearizable", "MGET", *self._permit_keys)
        )

    def _reports_as_unreachable(self, error: Exception, has_answered: bool, is_late: bool) -> bool:
        return False


class Lock(_BaseLock, Lease):
    """A lock across processes, which is renewed in the background. Usable as a context manager.

    It admits `count` holders, and expires `lease_s` seconds after its last renewal. `holder` is a label for
    `holders` to report. It is not reentrant, and each thread needs its own object. `acquire` raises
    `ValueError` if the keyspace of `name` is not linearizable, or may lose or evict keys.
    """

    _OTHER_FORM = "AsyncLock"

    def __init__(
        self, store: Store, name: str, *, count: int = 1, lease_s: float = 10.0, holder: str = ""
    ) -> None:
        super().__init__(store, name, count, lease_s, holder)


class AsyncLock(_BaseLock, AsyncLease):
    """A `Lock` for asyncio. Each task needs its own object."""

    _OTHER_FORM = "Lock"

    def __init__(
        self, store: AsyncStore, name: str, *, count: int = 1, lease_s: float = 10.0, holder: str = ""
    ) -> None:
        super().__init__(store, name, count, lease_s, holder)
