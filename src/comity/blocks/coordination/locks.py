"""Locks: leases that also check their arguments and their keyspace, and that a forked child does not hold."""

from __future__ import annotations

import asyncio
import math
import threading
from datetime import timedelta
from typing import Any

from comity.blocks._arguments import duration_ns, in_seconds, integer, text_bytes
from comity.blocks._node_ids import NodeId, plain_id
from comity.blocks.coordination.checks import require_safe_keyspace, time_limit_s
from comity.blocks.coordination.turns import Turns
from comity.client.leases import AsyncLease, Lease, _BaseLease, _text
from comity.client.runtimes import STORE_ERRORS, AsyncStore, Store, is_transient
from comity.system.forks import after_fork

NOTICE = 0.1
"""A holder that cannot renew stops counting as one this fraction of the lease period before its lease ends.

After a failover to a node whose clock is ahead, the lease expires early by the difference.
"""


class _BaseLock(_BaseLease):
    _ACCEPTS_ANY_CLIENT = False

    def __init__(
        self, store: Store | AsyncStore, name: str, count: int, lease_s: float, holder: NodeId
    ) -> None:
        text_bytes("name", name)
        holder = str(plain_id("holder", holder))
        text_bytes("holder", holder)
        duration_ns("lease_s", lease_s)
        super().__init__(store, name, count=integer("count", count), lease_s=lease_s)
        self._label = holder
        self._is_checked = False
        self._may_read = True
        self._last_slots: list[str] = []
        self._turns = Turns()
        self._caller: object = None
        """The thread or task that has acquired it."""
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
        self._ended, self._turns, self._caller = self._runtime.flag(), Turns(), None

    async def _acquire_in_turn(self, caller: object, timeout_s: float) -> bool:
        if caller in self._turns:
            raise RuntimeError(f"lock {self.name!r} is not reentrant; release it first")
        deadline_s, turn = self._runtime.now_s() + timeout_s, self._runtime.flag()
        try:
            self._turns.join(caller, turn)
            if not turn.is_set() and len(self._permit_keys) > 1:
                raise RuntimeError(f"lock {self.name!r} has a count above 1; use one object per holder")
            is_first = await turn.wait(None if timeout_s == math.inf else timeout_s)
            if is_first and await self._acquire(deadline_s - self._runtime.now_s()):
                self._caller = caller
                return True
        except BaseException:
            self._turns.leave(caller)
            raise
        self._turns.leave(caller)
        return False

    async def _release(self) -> None:
        caller, self._caller = self._caller, None
        try:
            await super()._release()
        finally:
            self._turns.leave(caller)

    async def _is_taken_by_others(self, owner: str) -> bool:
        """Look with a read, because even a script that writes nothing is a log entry.

        If the holders have changed, a request is due anyway. One that followed the read of a free slot would
        always lose to a holder that acquires again at once.
        """
        if not self._may_read:
            return False
        try:
            slots = [_text(each or "") for each in await self._read_slots_once()]
        except STORE_ERRORS as error:
            if is_transient(error):
                raise
            self._may_read = False  # The user may be allowed only the script.
            return False
        tokens = (each.rpartition(" ")[2] for each in slots)
        self._highest_token = max([self._highest_token, *map(int, filter(str.isdecimal, tokens))])
        earlier, self._last_slots = self._last_slots or slots, slots
        return slots == earlier and all(each and not each.startswith(owner) for each in slots)

    async def _check_keyspace(self) -> None:
        if not self._is_checked:
            await require_safe_keyspace(self._runtime, self._token_counter_key)
            self._is_checked = True

    async def _read_slots(self) -> Any:
        return await self._retry(self._read_slots_once)

    async def _read_slots_once(self) -> Any:
        return await self._execute("COMITY.AT", "linearizable", "MGET", *self._permit_keys)

    def _reports_as_unreachable(self, error: Exception, has_answered: bool, is_late: bool) -> bool:
        return False


class Lock(_BaseLock, Lease):
    """A lock across processes, which is renewed in the background. Usable as a context manager.

    It admits `count` holders, and expires `lease_s` seconds after its last renewal. `holder` is a label for
    `holders` to report. It is not reentrant. Threads may share the object if `count` is 1.
    """

    _OTHER_FORM = "AsyncLock"

    def __init__(
        self,
        store: Store,
        name: str,
        *,
        count: int = 1,
        lease_s: float | timedelta = 10.0,
        holder: NodeId = "",
    ) -> None:
        super().__init__(store, name, count, in_seconds(lease_s), holder)

    def acquire(self, timeout_s: float | timedelta | None = None) -> bool:
        """Wait for the lock. Return True, or False after `timeout_s` seconds (None: wait forever).

        Raises `ValueError` if the keyspace of `name` is not linearizable, or may lose or evict keys.
        """
        return self._runtime.run(self._acquire_in_turn(threading.current_thread(), time_limit_s(timeout_s)))


class AsyncLock(_BaseLock, AsyncLease):
    """A `Lock` for asyncio."""

    _OTHER_FORM = "Lock"

    def __init__(
        self,
        store: AsyncStore,
        name: str,
        *,
        count: int = 1,
        lease_s: float | timedelta = 10.0,
        holder: NodeId = "",
    ) -> None:
        super().__init__(store, name, count, in_seconds(lease_s), holder)

    async def acquire(self, timeout_s: float | timedelta | None = None) -> bool:
        """See `Lock.acquire`."""
        work = self._acquire_in_turn(asyncio.current_task(), time_limit_s(timeout_s))
        return await self._runtime.arun(work)
