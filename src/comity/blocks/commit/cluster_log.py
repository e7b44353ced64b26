"""A decision log in one hash of a cluster.

The hash has the fields `format`, `id` and `epoch`. Each commit is a field `commit:ID`, whose value is the
JSON array of its participants. The scripts that decide anything also write, so they are linearizable even on
a connection that allows stale reads.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from comity.blocks._arguments import text_bytes
from comity.blocks.commit.decisions import FORMAT, DecisionLog, DecisionLogError, new_log_id
from comity.formats.calls import Argument
from comity.formats.keyspace_names import database_keyspace

if TYPE_CHECKING:
    from comity.client import Client

_COMMIT_PREFIX = "commit:"
_MODES_WITHOUT_SCRIPTS = ("paxos", "quorum", "gossip", "engine")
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
    Raises `ValueError` unless the key's keyspace is linearizable, runs scripts and does not evict. That
    is checked only as far as the user's ACL allows KEYSPACE LIST, CLIENT INFO and CONFIG GET.
    """

    def __init__(self, store: _Store | Client, key: str) -> None:
        self._execute = _command_runner(store)
        if not text_bytes("key", key):
            raise ValueError("key must not be empty")
        self._key = key
        try:
            self._check_keyspace()
        except Exception as error:
            if getattr(error, "prefix", None) != "NOPERM" and type(error).__name__ != "NoPermissionError":
                raise
        stored_format, log_id = self._execute("EVAL", _OPEN, 1, key, new_log_id(), FORMAT)
        if stored_format is None or log_id is None:
            raise DecisionLogError(f"key {key!r} is not a decision log")
        if _text(stored_format) != str(FORMAT):
            raise DecisionLogError(
                f"key {key!r} has format {_text(stored_format)}; upgrade comity to read it"
            )
        self.id = _text(log_id)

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
            for field, value in _pairs(self._run(_COMMITS, int(fence))).items()
            if field.startswith(_COMMIT_PREFIX)
        }

    def _forget(self, transaction_id: str) -> None:
        self._execute("HDEL", self._key, _COMMIT_PREFIX + transaction_id)

    def _run(self, script: str, *arguments: Argument) -> Any:
        reply = self._execute("EVAL", _IF_SAME_LOG + script, 1, self._key, self.id, *arguments)
        if reply is None:
            raise DecisionLogError(f"the decision log {self._key!r} was deleted or replaced")
        return reply

    def _check_keyspace(self) -> None:
        rows = {_text(row[0]): row for row in self._execute("KEYSPACE", "LIST")}
        database = int(re.findall(r"\bdb=(\d+)", _text(self._execute("CLIENT", "INFO")))[0])
        prefix, colon, _ = self._key.partition(":")
        name = prefix if colon and prefix in rows and not database else database_keyspace(database)
        replication, level = map(_text, rows.get(name, rows["default"])[1:3])
        if level != "linearizable":
            raise ValueError(f"decisions need a linearizable keyspace, and {name!r} is {level}")
        if replication in _MODES_WITHOUT_SCRIPTS:
            raise ValueError(f"decisions need a keyspace that runs scripts, and {name!r} uses {replication}")
        setting = "maxmemory-policy" if name == "default" else f"{name}:maxmemory-policy"
        for policy in _pairs(self._execute("CONFIG", "GET", setting)).values():
            if policy.startswith("allkeys"):
                raise ValueError(f"decisions need a keyspace that does not evict, and {name!r} has {policy}")


def _command_runner(store: Any) -> Callable[..., Any]:
    if hasattr(store, "execute_command"):
        from comity.client import Client

        # redis-py may repeat a command whose reply was lost, and would then report a commit as refused.
        if isinstance(store, Client):
            return store.execute_command
    elif callable(run := getattr(store, "execute", None)) and not hasattr(store, "cursor"):
        if hasattr(store, "partition"):
            raise TypeError("store must be a client of the simulated cluster, such as cluster.client(1)")
        return run  # type: ignore[no-any-return]
    raise TypeError(f"store must be a comity.Client or an embedded store, not {type(store).__name__}")


def _text(value: bytes | str) -> str:
    return value.decode() if isinstance(value, bytes) else value


def _pairs(reply: Any) -> dict[str, str]:
    """Return a map reply, which RESP2 sends as a flat array."""
    pairs = reply.items() if isinstance(reply, Mapping) else zip(reply[::2], reply[1::2], strict=True)
    return {_text(name): _text(value) for name, value in pairs}
