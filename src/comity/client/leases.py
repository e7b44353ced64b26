"""Distributed locks, semaphores and leader election, built on leases with fencing tokens.

A holder can be paused until its lease expires, and then continue as if it still held the lease. Each holder
therefore gets a fencing token that is higher than all earlier ones. The protected resource stores the highest
token it has seen and rejects lower ones. `read` and `write` do this for a value stored in comity.
"""

from __future__ import annotations

import abc
import asyncio
import random
import secrets
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

import redis
import redis.asyncio

from comity.client.retry import REPEAT_AFTER_S
from comity.pooling.blocking import run_blocking
from comity.system.elapsed import elapsed_s

_CLOCK_ERROR_MS = 7 * 86_400_000
"""The allowed error of the cluster's clock, and so the time by which a token counter outlives its value.

`comity fix-clock` sets the replicated clock back. If by less than this, the clock is still past the value of
every expired counter. It also shifts short TTLs, so this must be far above its `--short-ttl`.
"""
ACQUIRE = f"""
local free, left = nil, 1e9
for at = 2, #KEYS do
  local held = redis.call('GET', KEYS[at])
  if not held then
    free = free or KEYS[at]
  elseif string.sub(held, 1, #ARGV[1]) == ARGV[1] then
    redis.call('PEXPIRE', KEYS[at], ARGV[2])
    return {{tonumber(string.match(held, '%d+$')), 0}}
  else
    left = math.min(left, redis.call('PTTL', KEYS[at]))
  end
end
if not free then return {{0, left}} end
local last, margin = redis.call('GET', KEYS[1]) or 0, {_CLOCK_ERROR_MS}
redis.call('SET', KEYS[1], last, 'PX', margin)
local replicated_ms = redis.call('PEXPIRETIME', KEYS[1]) - margin
local number = math.max(last + 1, replicated_ms * 1000, redis.call('TIME')[1] * 1e6)
local digits = string.format('%.0f', number)
redis.call('SET', KEYS[1], digits, 'PXAT', string.format('%.0f', number / 1000 + margin))
redis.call('SET', free, ARGV[1] .. ' ' .. digits, 'PX', ARGV[2])
return {{number, 0}}
"""
"""The Lua script that acquires a lease, idempotently. KEYS[1] is the token counter; the other keys are holder
slots.

A token is at least the time in microseconds, so it does not go back when its counter has expired or was
restored from a backup. Expiry follows the replicated clock, which can be far ahead of TIME after a clock
step. No command returns that clock, so the script sets a TTL and reads back the expiry time.
"""
KEEP = """
for at = 1, #KEYS do
  local held = redis.call('GET', KEYS[at])
  if held and string.sub(held, 1, #ARGV[1]) == ARGV[1] then
    if ARGV[2] == '0' then redis.call('DEL', KEYS[at]) else redis.call('PEXPIRE', KEYS[at], ARGV[2]) end
    return 1
  end
end
return 0
"""
"""The Lua script that extends a lease, or releases it if the duration is 0."""
WRITE = """
if tonumber(redis.call('HGET', KEYS[1], 'number') or 0) > tonumber(ARGV[1]) then return 0 end
redis.call('HSET', KEYS[1], 'number', ARGV[1], 'value', ARGV[2])
return 1
"""
"""The Lua script that stores a value, unless a higher fencing token has been used on its key."""
READ = """
if tonumber(redis.call('HGET', KEYS[1], 'number') or 0) < tonumber(ARGV[1]) then
  redis.call('HSET', KEYS[1], 'number', ARGV[1])
end
return redis.call('HGET', KEYS[1], 'value')
"""
"""The Lua script that returns a stored value, and makes later writes with a lower fencing token fail."""
RENEWALS = 3
"""How many times a lease is renewed within one lease period."""
_ATTEMPTS = 4
"""A node gets the lease period divided by this to answer, before another one is tried."""
_MIN_ATTEMPT_S = 0.2
"""The shortest time that a node gets, so that a short lease does not abandon a node that is only busy."""
DRIFT = 0.01
"""The tolerated rate difference between the holder's clock and the cluster's, as a fraction."""
PAUSE_S = 0.02, 0.25
"""The minimum and maximum pause between two attempts to acquire a lease."""
_Client = TypeVar("_Client", bound=redis.Redis | redis.asyncio.Redis)


class NotHeldError(Exception):
    """`release` was called on a lease that has expired, was already released, or was never acquired."""


class _BaseLease(abc.ABC, Generic[_Client]):
    """The logic of a lease, as coroutines. For `Lease` they block and never suspend."""

    def __init__(
        self, client: _Client, name: str, *, count: int = 1, lease_s: float = 10.0, holder: str = ""
    ) -> None:
        if count < 1 or lease_s <= 0 or not name:
            raise ValueError("a lease requires a non-empty name, count >= 1 and lease_s > 0")
        self._check_client(client)
        prefix, colon, rest = name.rpartition(":")
        tagged = name if "{" in name else f"{prefix}{colon}{{{rest}}}"
        self.client = client
        self.name = name
        self.lease_s = lease_s
        self.number = 0
        """The fencing token: higher than every earlier holder's. 0 before `acquire` and after `release`."""
        self._token_counter_key = f"{tagged}.number"
        self._permit_keys = [f"{tagged}.{place}" for place in range(count)]
        """One key for each possible holder."""
        self._label = holder.replace(" ", "_")
        self._owner = ""
        """The ID that marks this acquisition in a holder's key, or "" if the lease is not acquired."""
        self._valid_until_s = 0.0
        self._is_acquiring = False
        self._stop_renewal: Callable[[], object] = lambda: None

    @property
    def held(self) -> bool:
        """Whether the lease is still valid according to the local clock.

        It can expire right after this check, so protect writes with the fencing token `number`.
        """
        return bool(self.number) and elapsed_s() < self._valid_until_s

    # -- what threads and asyncio do differently

    @abc.abstractmethod
    def _check_client(self, client: object) -> None:
        """Raise `TypeError` if the client belongs to the other form of lease."""

    @abc.abstractmethod
    async def _reply(self, returned: Any) -> Any:
        """Return the reply to a command, given what the client's method has returned."""

    @abc.abstractmethod
    async def _sleep(self, seconds: float) -> None: ...

    @abc.abstractmethod
    def _start_renewal(self, owner: str) -> Callable[[], object]:
        """Run `_renew` in the background, and return a function that interrupts its sleep."""

    # -- operations

    async def _acquire(self, timeout_s: float | None) -> bool:
        if self._owner:
            raise RuntimeError(f"lease {self.name!r} is already acquired by this object; release it first")
        if self._is_acquiring:
            raise RuntimeError(
                f"this object is already waiting for lease {self.name!r}; use one object per holder"
            )
        self._is_acquiring = True
        try:
            return await self._poll(timeout_s)
        finally:
            self._is_acquiring = False

    async def _poll(self, timeout_s: float | None) -> bool:
        began_s = elapsed_s()
        owner = f"{secrets.token_hex(8)} {self._label}".rstrip()
        while True:
            sent_s = elapsed_s()
            number, left_ms = await self._run(
                ACQUIRE, [self._token_counter_key, *self._permit_keys], owner, self._lease_ms
            )
            if number:
                break
            rest_s = random.uniform(*PAUSE_S)
            rest_s = min(rest_s, max(left_ms / 1000, PAUSE_S[0]))
            if timeout_s is not None and elapsed_s() + rest_s > began_s + timeout_s:
                return False
            await self._sleep(rest_s)
        self._owner, self.number = owner, number
        self._extend_validity_from(sent_s)
        self._stop_renewal = self._start_renewal(owner)
        return True

    async def _release(self) -> None:
        owner, self._owner, self.number = self._owner, "", 0
        self._stop_renewal()
        # A retried release finds its slot already free, although the lease had not expired.
        if not owner or not (
            await self._run(KEEP, self._permit_keys, owner, 0) or elapsed_s() < self._valid_until_s
        ):
            raise NotHeldError(
                f"lease {self.name!r} is not held: it expired, was released, or was never acquired"
            )

    async def _holders(self) -> list[str]:
        found = [value for value in await self._reply(self.client.mget(self._permit_keys)) if value]
        parts = [value.decode() if isinstance(value, bytes) else str(value) for value in found]
        return [" ".join(word.split(" ")[1:-1]) for word in parts]

    # -- renewal

    @property
    def _lease_ms(self) -> int:
        return max(1, int(1000 * self.lease_s))

    def _extend_validity_from(self, sent_s: float) -> None:
        self._valid_until_s = sent_s + self.lease_s * (1 - DRIFT)

    async def _renew(self, owner: str, sleep: Callable[[float], Awaitable[None]]) -> None:
        """Renew the acquisition `owner` until it is released or lost."""
        interval_s = pause_s = self.lease_s / RENEWALS
        while True:
            await sleep(pause_s)
            if self._owner != owner:
                return
            sent_s = elapsed_s()
            try:
                kept = await self._run(KEEP, self._permit_keys, owner, self._lease_ms)
            except redis.RedisError:
                # Until the lease expires, another attempt can still save it.
                pause_s = min(interval_s, PAUSE_S[1]) if self.held else interval_s
                continue
            if self._owner != owner:
                return
            if not kept:
                self._valid_until_s = 0.0
                return
            self._extend_validity_from(sent_s)
            pause_s = sent_s + interval_s - elapsed_s()  # A slow renewal has used up part of its period.

    async def _run(self, script: str, keys: list[str], *args: Any) -> Any:
        """Run an idempotent script, retrying connection errors for up to one lease period."""
        until_s = elapsed_s() + self.lease_s
        words = ("EVAL", script, len(keys), *keys, *args)
        options = {REPEAT_AFTER_S: max(_MIN_ATTEMPT_S, self.lease_s / _ATTEMPTS)}
        while True:
            try:
                return await self._reply(self.client.execute_command(*words, **options))
            except (redis.ConnectionError, redis.TimeoutError):
                if elapsed_s() > until_s:
                    raise
                await self._sleep(PAUSE_S[0])


class Lease(_BaseLease[redis.Redis]):
    """A lease that a background thread renews until it is released. Usable as a context manager.

    `client` is a synchronous client, and `name` is the prefix of the lease's keys. `count` is the maximum
    number of holders: 1 gives a lock or a leader election, and more gives a semaphore. The lease expires
    `lease_s` seconds after its last renewal. `holder` is a label for `holders` to report.
    """

    def acquire(self, timeout_s: float | None = None) -> bool:
        """Wait for the lease. Return True, or False after `timeout_s` seconds (None: wait forever)."""
        return run_blocking(self._acquire(timeout_s))

    def release(self) -> None:
        """Release the lease. Raises `NotHeldError` if it had expired or was not acquired."""
        run_blocking(self._release())

    def holders(self) -> list[str]:
        """Return the `holder` labels of the current holders."""
        return run_blocking(self._holders())

    def __enter__(self) -> Self:
        self.acquire()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with _preserving(error):
            self.release()

    def _check_client(self, client: object) -> None:
        _require_synchronous(client, "AsyncLease")

    async def _reply(self, returned: Any) -> Any:
        return returned

    async def _sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def _start_renewal(self, owner: str) -> Callable[[], object]:
        released = threading.Event()

        async def sleep(seconds: float) -> None:
            released.wait(seconds)

        threading.Thread(target=lambda: run_blocking(self._renew(owner, sleep)), daemon=True).start()
        return released.set


class AsyncLease(_BaseLease[redis.asyncio.Redis]):
    """A `Lease` for an asyncio client, renewed by a task. Usable as an asynchronous context manager.

    If `acquire` or `release` is cancelled during a request, the lease may stay taken until it expires.
    """

    async def acquire(self, timeout_s: float | None = None) -> bool:
        """Wait for the lease. Return True, or False after `timeout_s` seconds (None: wait forever)."""
        return await self._acquire(timeout_s)

    async def release(self) -> None:
        """Release the lease. Raises `NotHeldError` if it had expired or was not acquired."""
        await self._release()

    async def holders(self) -> list[str]:
        """Return the `holder` labels of the current holders."""
        return await self._holders()

    async def __aenter__(self) -> Self:
        await self.acquire()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with _preserving(error):
            await self.release()

    def _check_client(self, client: object) -> None:
        _require_asyncio(client, "Lease")

    async def _reply(self, returned: Any) -> Any:
        return await returned

    async def _sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def _start_renewal(self, owner: str) -> Callable[[], object]:
        return asyncio.create_task(self._renew(owner, asyncio.sleep)).cancel


def read(client: redis.Redis, key: str, number: int) -> Any:
    """Return the value that `write` stored, or None. Later writes with a token below `number` fail."""
    return client.eval(READ, 1, key, number)


def write(client: redis.Redis, key: str, value: str | bytes, number: int) -> bool:
    """Store a value under the fencing token `number`, in the field `value` of the hash `key`.

    Return False, and write nothing, if `number` is 0 or a higher token has been used on the key.
    """
    _require_synchronous(client, "async_write")
    return number > 0 and bool(client.eval(WRITE, 1, key, number, value))


async def async_read(client: redis.asyncio.Redis, key: str, number: int) -> Any:
    """`read` for an asyncio client."""
    _require_asyncio(client, "read")
    return await client.eval(READ, 1, key, number)


async def async_write(client: redis.asyncio.Redis, key: str, value: str | bytes, number: int) -> bool:
    """`write` for an asyncio client."""
    _require_asyncio(client, "write")
    return number > 0 and bool(await client.eval(WRITE, 1, key, number, value))


def _preserving(error: BaseException | None) -> AbstractContextManager[None]:
    """Keep a failed release from replacing the error, or the cancellation, that has ended a `with` block.

    The lease expires by itself.
    """
    return nullcontext() if error is None else suppress(NotHeldError, redis.RedisError)


def _require_synchronous(client: object, instead: str) -> None:
    if isinstance(client, redis.asyncio.Redis):
        raise TypeError(f"the client is an asyncio client; use `{instead}`")


def _require_asyncio(client: object, instead: str) -> None:
    if isinstance(client, redis.Redis):
        raise TypeError(f"the client is synchronous; use `{instead}`")
