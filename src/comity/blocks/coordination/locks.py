"""Locks: leases that also check their arguments and their keyspace, and that a forked child does not hold."""

import asyncio
import math
import threading
from datetime import timedelta
from typing import Any

from comity.blocks._arguments import boolean, duration_ns, in_seconds, integer, text_bytes
from comity.blocks._durable_keys import require_safe_keyspace
from comity.blocks._node_ids import NodeId, plain_id
from comity.blocks.coordination.checks import time_limit_s
from comity.blocks.coordination.deadlines import Deadlines, deadlines_of
from comity.blocks.coordination.turns import Turns
from comity.client.lease_waits import text
from comity.client.leases import AsyncLease, Lease, _BaseLease
from comity.client.runtimes import STORE_ERRORS, AsyncStore, Flag, Store, is_transient
from comity.system.forks import after_fork

NOTICE = 0.1
"""A holder that cannot renew stops counting as one this fraction of the lease period before its lease ends.

After a failover to a node whose clock is ahead, the lease expires early by the difference.
"""
CLOCK_CHECK_S = 0.25
"""How often a holder reads its clock. Timers stop while the machine is suspended, but that clock does not."""
CHECK_VALID_S = 5.0
"""How long a passed check of a keyspace also counts for other locks on the same store."""


class _BaseLock(_BaseLease):
    _ACCEPTS_ANY_CLIENT = False

    def __init__(
        self,
        store: Store | AsyncStore,
        name: str,
        count: int,
        lease_s: float,
        holder: NodeId,
        *,
        accept_lost_writes: bool,
    ) -> None:
        text_bytes("name", name)
        holder = str(plain_id("holder", holder))
        text_bytes("holder", holder)
        duration_ns("lease_s", lease_s)
        super().__init__(store, name, count=integer("count", count), lease_s=lease_s)
        self._label = holder
        self._accepts_lost_writes = boolean("accept_lost_writes", accept_lost_writes)
        self._is_checked = False
        self._own_deadlines = Deadlines()
        self._may_read = True
        self._turns = Turns()
        self._turn: Flag | None = None
        """The turn that has acquired it."""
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

    async def _wait_until_lost(self, timeout_s: float) -> bool:
        deadline_s, ended = self._runtime.now_s() + timeout_s, self._ended
        while self.held and not ended.is_set():
            if (left_s := deadline_s - self._runtime.now_s()) <= 0:
                return False
            await ended.wait(min(left_s, self._remaining_s(), CLOCK_CHECK_S))
        ended.set()  # A late renewal must not bring back a lock that was reported as lost.
        return True

    def _forget(self) -> None:
        self._slot_value, self.number, self._place = "", 0, None
        self._lapsed_value = ""
        self._ended, self._turns, self._turn = self._runtime.flag(), Turns(), None

    @property
    def _store_deadlines(self) -> Deadlines:
        return deadlines_of(self.client) or self._own_deadlines

    async def _acquire_in_turn(self, caller: object, timeout_s: float) -> bool:
        deadline_s, turn = self._runtime.now_s() + timeout_s, self._runtime.flag()
        try:
            self._turns.join(turn, caller)
            is_first = turn.is_set() or await self._wait_for_turn(turn, caller, timeout_s)
            if is_first and await self._acquire(deadline_s - self._runtime.now_s()):
                self._turn = turn
                return True
        except BaseException:
            self._turns.leave(turn)
            raise
        self._turns.leave(turn)
        return False

    async def _wait_for_turn(self, turn: Flag, caller: object, timeout_s: float) -> bool:
        """A task that has the lock waits for itself. A thread of a pool may now serve another request."""
        is_exclusive = len(self._permit_keys) == 1
        patience_s, now_s = 0.0, self._runtime.now_s()
        if is_exclusive and not self._IS_ASYNC:  # Many short attempts count as one long one.
            patience_s = max(0.0, self.lease_s - (now_s - self._turns.record_repeat(caller, now_s)))
        if self._turns.count(caller) > 1 and timeout_s >= patience_s:
            if patience_s:
                await turn.wait(patience_s)
            if self._turns.count(caller) > 1:
                raise RuntimeError(f"lock {self.name!r} is not reentrant; release it first")
            timeout_s -= patience_s
        if not is_exclusive:
            raise RuntimeError(f"lock {self.name!r} has a count above 1; use one object per holder")
        return await turn.wait(None if timeout_s == math.inf else timeout_s)

    async def _release(self) -> None:
        turn, self._turn = self._turn, None
        if turn is None:
            await super()._release()
            return
        try:
            self._turns.disown(turn)
            await super()._release()
        finally:
            self._turns.leave(turn)

    async def _has_same_holders(self, owner: str) -> bool:
        """Look with a read, because even a script that writes nothing is a log entry."""
        if not self._may_read:
            return False
        try:
            slots = [text(each or "") for each in await self._read_slots_once()]
        except STORE_ERRORS as error:
            if is_transient(error):
                raise
            self._may_read = False  # The user may be allowed only the script.
            return False
        tokens = (each.rpartition(" ")[2] for each in slots)
        return all(token.isdecimal() and int(token) <= self._highest_token for token in tokens)

    async def _check_keyspace(self) -> None:
        if self._is_checked:
            return
        runtime, key, is_accepted = self._runtime, self._token_counter_key, self._accepts_lost_writes
        prefix, colon, _ = key.partition(":")
        check = ("checked", prefix if colon else "", is_accepted)
        now_s, deadlines = runtime.now_s(), self._store_deadlines
        if not deadlines.left_s(check, now_s):
            await require_safe_keyspace(runtime.execute, key, has_ttl=True, accept_lost_writes=is_accepted)
            deadlines.start(check, now_s, CHECK_VALID_S)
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
    `holders` to report. It is not reentrant. Threads may share the object if `count` is 1, and any of them
    may release it. `accept_lost_writes` admits an external backend that can lose acknowledged writes, after
    which the lock can have two holders.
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
        accept_lost_writes: bool = False,
    ) -> None:
        super().__init__(
            store, name, count, in_seconds(lease_s), holder, accept_lost_writes=accept_lost_writes
        )

    def acquire(self, timeout_s: float | timedelta | None = None) -> bool:
        """Wait for the lock. Return True, or False after `timeout_s` seconds (None: wait forever).

        Raises `ValueError` if the keyspace of `name` is not linearizable, or may lose or evict keys. Raises
        `RuntimeError` if this thread has acquired the object, and no thread releases it within `lease_s`.
        """
        return self._runtime.run(self._acquire_in_turn(threading.current_thread(), time_limit_s(timeout_s)))

    def wait_until_lost(self, timeout_s: float | timedelta | None = None) -> bool:
        """Return True once the lock is lost or released, or False after `timeout_s` seconds.

        A holder that cannot renew learns of it before its lease expires. The lock is then no longer renewed,
        and must be released before it is acquired again.
        """
        return self._runtime.run(self._wait_until_lost(time_limit_s(timeout_s)))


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
        accept_lost_writes: bool = False,
    ) -> None:
        super().__init__(
            store, name, count, in_seconds(lease_s), holder, accept_lost_writes=accept_lost_writes
        )

    async def acquire(self, timeout_s: float | timedelta | None = None) -> bool:
        """See `Lock.acquire`. A task that has already acquired the object gets `RuntimeError` at once."""
        work = self._acquire_in_turn(asyncio.current_task(), time_limit_s(timeout_s))
        return await self._runtime.arun(work)

    async def wait_until_lost(self, timeout_s: float | timedelta | None = None) -> bool:
        """See `Lock.wait_until_lost`."""
        return await self._runtime.arun(self._wait_until_lost(time_limit_s(timeout_s)))
