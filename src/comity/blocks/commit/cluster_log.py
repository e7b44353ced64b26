"""A decision log in one hash of a cluster.

The hash has the fields `format`, `id` and `epoch`. Each commit is a field `commit:ID`, whose value is the
JSON array of its participants. The scripts that decide anything also write, so they are linearizable even on
a connection that allows stale reads.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol

from comity.blocks._arguments import boolean, text_bytes
from comity.blocks._durable_keys import UnknownDurabilityError, pairs, require_safe_keyspace, text
from comity.blocks.commit.decisions import FORMAT, DecisionLog, DecisionLogError, new_log_id
from comity.formats.calls import Argument
from comity.pooling.blocking import run_blocking

if TYPE_CHECKING:
    from comity.client import Client

_COMMIT_PREFIX = "commit:"
_RECHECKS = 3
"""How often a backend that serves commands is inspected again."""
_EXISTS = "return redis.call('EXISTS', KEYS[1])"
_OPEN = """
if redis.call('EXISTS', KEYS[1]) == 0 then
  redis.call('HSET', KEYS[1], 'format', ARGV[2], 'id', ARGV[1], 'epoch', 0)
end
return redis.call('HMGET', KEYS[1], 'format', 'id')
"""
_IF_SAME_LOG = "if redis.call('HGET', KEYS[1], 'id') ~= ARGV[1] then return nil end\n"
_EPOCH = "return redis.call('HGET', KEYS[1], 'epoch')"
_RECORD_COMMIT = """
if redis.call('HGET', KEYS[1], 'epoch') ~= ARGV[2] then return 0 end
redis.call('HSET', KEYS[1], ARGV[3], ARGV[4])
return 1
"""
_COMMITS = """
if ARGV[2] == '1' then redis.call('HINCRBY', KEYS[1], 'epoch', 1) end
return redis.call('HGETALL', KEYS[1])
"""


class _Store(Protocol):
    def execute(self, *command: Argument) -> Any: ...


class ClusterDecisionLog(DecisionLog):
    """Keeps decisions under `key` in a cluster, where any number of processes can use and recover them.

    `store` is a `comity.Client`, the result of `comity.open`, or a client of a `SimulatedCluster`. Any other
    object with `execute` must never send a command twice. The log is thread-safe if the store is.
    Raises `ValueError` unless the key's keyspace is linearizable, runs scripts, and neither loses writes
    nor evicts. That is checked only as far as the user's ACL allows KEYSPACE, CLIENT INFO and CONFIG GET.
    `accept_lost_writes` admits an external backend that can lose a decision, and with it a transaction's
    atomicity. While a backend is down, the constructor waits or fails as any command of `store` does.
    """

    def __init__(self, store: _Store | Client, key: str, *, accept_lost_writes: bool = False) -> None:
        self._execute = _command_runner(store)
        if not text_bytes("key", key):
            raise ValueError("key must not be empty")
        self._key = key
        run_blocking(self._check_keyspace(boolean("accept_lost_writes", accept_lost_writes)))
        stored_format, log_id = self._execute("EVAL", _OPEN, 1, key, new_log_id(), FORMAT)
        if stored_format is None or log_id is None:
            raise DecisionLogError(f"key {key!r} is not a decision log")
        if text(stored_format) != str(FORMAT):
            raise DecisionLogError(f"key {key!r} has format {text(stored_format)}; upgrade comity to read it")
        self.id = text(log_id)

    def __repr__(self) -> str:
        return f"ClusterDecisionLog(key={self._key!r})"

    def _epoch(self) -> int:
        return int(self._run(_EPOCH))

    def _record_commit(self, transaction_id: str, participants: Sequence[str], epoch: int) -> bool:
        field = _COMMIT_PREFIX + transaction_id
        return bool(self._run(_RECORD_COMMIT, epoch, field, json.dumps(participants, separators=(",", ":"))))

    def _commits(self, *, fence: bool) -> dict[str, list[str]]:
        return {
            field.removeprefix(_COMMIT_PREFIX): json.loads(value)
            for field, value in pairs(self._run(_COMMITS, int(fence))).items()
            if field.startswith(_COMMIT_PREFIX)
        }

    def _forget(self, transaction_id: str) -> None:
        self._execute("HDEL", self._key, _COMMIT_PREFIX + transaction_id)

    def _run(self, script: str, *arguments: Argument) -> Any:
        reply = self._execute("EVAL", _IF_SAME_LOG + script, 1, self._key, self.id, *arguments)
        if reply is None:
            raise DecisionLogError(f"the decision log {self._key!r} was deleted or replaced")
        return reply

    async def _check_keyspace(self, is_accepted: bool) -> None:
        async def execute(*command: Argument) -> Any:
            return self._execute(*command)

        async def check() -> None:
            await require_safe_keyspace(execute, self._key, has_ttl=False, accept_lost_writes=is_accepted)

        for _ in range(_RECHECKS):
            with suppress(UnknownDurabilityError):
                return await check()
            self._execute("EVAL", _EXISTS, 1, self._key)  # The store decides how long to wait for a backend.
        return await check()


def _command_runner(store: Any) -> Callable[..., Any]:
    if hasattr(store, "execute_command"):
        from comity.client import Client

        # redis-py may repeat a command whose reply was lost, and would then report a commit as refused.
        if isinstance(store, Client) and store.has_failover:
            return store.execute_command
    elif callable(run := getattr(store, "execute", None)) and not hasattr(store, "cursor"):
        if hasattr(store, "partition"):
            raise TypeError("store must be a client of the simulated cluster, such as cluster.client(1)")
        return run  # type: ignore[no-any-return]
    raise TypeError(
        "store must be an embedded store, or a comity.Client without a connection pool of its own, not "
        f"{type(store).__name__}"
    )
