"""Count the engine's work in a store that has aged: `python -m benchmarks.cost.churn [--seed N] [--all]`.

A real node on RocksDB runs in virtual time. The seed chooses the keys and the order of the activities: some
leave deleted records behind, and the others walk over them. Replies are checked against a set of the keys.
"""

import argparse
import asyncio
import json
import random
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import hiredis
import msgspec

from benchmarks.cost.engine_meter import EngineMeter, Peak, metered_engines
from benchmarks.cost.virtual import virtual_environment
from benchmarks.cost.workloads import settings_of
from comity.ops.settled import unsettled_reasons
from comity.server.node import Node
from comity.store.persistence.snapshots import SnapshotSender

BUDGET_BYTES = {"call": 1_000_000, "turn": 5_000_000}
"""The most that the engine may read at once. A view's longest move takes 0.4 MB of these records, and the
lookups for one pipeline take 4.1 MB. Crossing the deleted records of either keyspace exceeds both budgets.
"""
LASTING_KEYS, SESSIONS, COLLECTIONS = 500, 2000, 40
CHURNED_KEYS = 30_000
"""About how many records each kind of churn deletes."""
VALUE_BYTES, BATCH = 100, 500
CACHE_BYTES = 1 << 20
FLUSH_S = 6.0
"""Longer than a group keeps its writes from the engine."""
TIMEOUT_S = 3000.0  # Of virtual time.
LOGGED, LEADERLESS = "app:", "carts:"


class Connection(asyncio.Protocol):
    """Sends a pipeline at a time."""

    def connection_made(self, transport: Any) -> None:
        self._transport, self._reader = transport, hiredis.Reader(encoding="utf-8")

    async def pipeline(self, commands: Sequence[tuple[Any, ...]]) -> list[Any]:
        self._replies, self._count = [], len(commands)
        self._done = asyncio.get_running_loop().create_future()
        self._transport.write(b"".join(map(hiredis.pack_command, commands)))
        await self._done
        for command, reply in zip(commands, self._replies, strict=True):
            assert not isinstance(reply, Exception), (command[:2], reply)
        return self._replies

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        while (reply := self._reader.gets()) is not False:
            self._replies.append(reply)
        if len(self._replies) == self._count:
            self._done.set_result(None)


class AgingStore:
    """A node, the keys that it should have, and the activities of its clients and operators."""

    def __init__(self, directory: Path, meter: EngineMeter, rng: random.Random) -> None:
        (directory / "key").write_text("0" * 64)
        self._settings = msgspec.structs.replace(
            settings_of(1, directory, [1]), cache_bytes=CACHE_BYTES, block_cache_bytes=CACHE_BYTES
        )
        self._meter, self._rng = meter, rng
        self._keys: set[str] = set()

    async def open(self) -> None:
        self.node = Node(self._settings, lambda *_, **__: None)
        await self.node.open()
        await self.node.wait_until_ready()
        connect = asyncio.get_running_loop().create_connection
        _, self._connection = await connect(Connection, "127.0.0.1", self.node.redis_port)

    async def send(self, *command: Any) -> Any:
        return (await self._connection.pipeline([command]))[0]

    async def _send_all(self, commands: Iterable[tuple[Any, ...]]) -> None:
        for batch in _batches(list(commands)):
            await self._connection.pipeline(batch)

    def _new_keys(self, prefix: str, count: int) -> list[str]:
        keys = [prefix + self._rng.randbytes(24).hex() for _ in range(count)]
        self._keys.update(keys)
        return keys

    def _value(self) -> bytes:
        return self._rng.randbytes(VALUE_BYTES)

    def _churn_size(self, prefix: str) -> int:
        """A leaderless write takes several times as long."""
        return int(CHURNED_KEYS * self._rng.uniform(0.9, 1.1)) // (3 if prefix == LEADERLESS else 1)

    async def write_tables(self) -> None:
        """Move all writes into tables, where the deleted records cost reads."""
        await asyncio.sleep(FLUSH_S)
        self.node._engine.sync()

    async def _fill(self, prefix: str) -> int:
        keys = self._new_keys(prefix, self._churn_size(prefix))
        await self._send_all(("SET", key, self._value()) for key in keys)
        await self.write_tables()
        return len(keys)

    async def _settle(self) -> None:
        while unsettled_reasons({1: self.node.driver.host.status()}):
            await asyncio.sleep(0.5)

    async def create_keyspaces(self) -> None:
        await self.send("KEYSPACE", "CREATE", LOGGED[:-1], "REPLICATION", "raft", "REPLICAS", 1)
        await self.send("KEYSPACE", "CREATE", LEADERLESS[:-1], "REPLICATION", "gossip", "REPLICAS", 1)
        await self._settle()

    async def add_lasting_keys(self) -> None:
        await self._send_all(("HSET", key, "n", 1) for key in self._new_keys(f"{LOGGED}doc:", LASTING_KEYS))
        await self._send_all(("SET", key, self._value()) for key in self._new_keys(LEADERLESS, LASTING_KEYS))

    async def renew_sessions(self, prefix: str) -> None:
        keys = self._new_keys(prefix, SESSIONS)
        for _ in range(self._churn_size(prefix) // SESSIONS):
            await self._send_all(("SET", key, "1", "EX", 86400) for key in keys)
            await self.write_tables()

    async def expire_at_once(self, prefix: str) -> None:
        keys = self._new_keys(prefix, self._churn_size(prefix))
        seconds, _ = await self.send("TIME")
        await self._send_all(("SET", key, self._value(), "EXAT", int(seconds) + 10) for key in keys)
        await self.write_tables()
        self._keys.difference_update(keys)
        await asyncio.sleep(10)
        while await self.send("DBSIZE") > len(self._keys):
            await asyncio.sleep(1)

    async def scan_and_unlink(self, prefix: str) -> None:
        """Delete most keys in the order of a scan, which leaves one long run of deleted records."""
        cursor, left = "", await self._fill(prefix)
        while cursor != "0" and left > BATCH:
            cursor, found = await self.send("SCAN", cursor or 0, "MATCH", f"{prefix}*", "COUNT", BATCH)
            if found:
                assert await self.send("UNLINK", *found) == len(found)
            self._keys.difference_update(found)
            left -= len(found)

    async def delete_collections(self) -> None:
        keys = self._new_keys(LOGGED, COLLECTIONS)
        for key in keys:
            await self.send("RPUSH", key, *(self._value() for _ in range(CHURNED_KEYS // COLLECTIONS)))
        await self.write_tables()
        await self.send("DEL", *keys)
        self._keys.difference_update(keys)

    async def flush_all(self) -> None:
        await self._fill(LOGGED)
        await self.send("FLUSHALL")
        self._keys.clear()
        assert await self.send("RANDOMKEY") is None
        await self.add_lasting_keys()

    async def restart(self) -> None:
        await self.node.close()
        await self.open()

    async def scan(self) -> None:
        cursor, keys = "", set()
        while cursor != "0":
            cursor, found = await self.send("SCAN", cursor or 0, "COUNT", self._rng.choice([10, 300]))
            keys.update(found)
        assert keys == self._keys

    async def random_key(self) -> None:
        for _ in range(10):
            assert await self.send("RANDOMKEY") in self._keys

    async def list_keys(self) -> None:
        assert set(await self.send("KEYS", "*")) == self._keys

    async def count_keys(self) -> None:
        assert await self.send("DBSIZE") == len(self._keys)
        await self.send("INFO")

    async def evict(self) -> None:
        policy = self._rng.choice(["allkeys-lru", "allkeys-random", "allkeys-lfu"])
        limit = 50 * sum(key.startswith(LOGGED) for key in self._keys)
        await self.send("CONFIG", "SET", f"{LOGGED}maxmemory-policy", policy, f"{LOGGED}maxmemory", limit)
        await self.send("SET", *self._new_keys(LOGGED, 1), self._value())
        while await self.send("DBSIZE") == len(self._keys):
            await asyncio.sleep(0.1)
        await self.send("CONFIG", "SET", f"{LOGGED}maxmemory", 0)
        await asyncio.sleep(1)
        left = set(await self.send("KEYS", "*"))
        assert left < self._keys
        self._keys = left

    async def build_index(self) -> None:
        prefix = f"{LOGGED}doc:"
        await self.send("FT.CREATE", "docs", "PREFIX", 1, prefix, "SCHEMA", "n", "NUMERIC")
        count = sum(key.startswith(prefix) for key in self._keys)
        while int((info := await self.send("FT.INFO", "docs"))[info.index("indexing") + 1]):
            await asyncio.sleep(0.2)
        assert await self.send("FT.SEARCH", "docs", "*", "LIMIT", 0, 0) == [count]
        await self.send("FT.DROPINDEX", "docs")

    async def migrate(self, prefix: str) -> None:
        await self.send("KEYSPACE", "ALTER", prefix[:-1], "REPLICATION", "raft", "SHARDS", 2)
        await self._settle()
        await self.count_keys()

    async def scrub(self) -> None:
        await self.send("COMITY.SCRUB", "START")
        is_running = True
        while is_running:
            await asyncio.sleep(1)
            status = json.loads(await self.send("COMITY.SCRUB", "STATUS"))
            is_running = status["is_verifying"] or any(shard["is_pending"] for shard in status["shards"])
        assert not status["damage"]

    async def read_snapshots(self) -> None:
        """Read what a new replica or a backup would be sent."""
        for number, group in self.node.driver.host.jobs.replicas.items():
            if group.has_log:
                sender = SnapshotSender(self.node._engine, number, 1)
                cursor, index = None, 0
                while cursor != b"":
                    chunk = self._meter.on_worker(partial(sender.chunk, cursor or b"", index, 1 << 18, 0))
                    cursor, index = chunk.next_cursor, chunk.index


Activities = dict[str, Callable[[], Awaitable[None]]]


def _batches(items: list[Any]) -> list[list[Any]]:
    return [items[at : at + BATCH] for at in range(0, len(items), BATCH)]


def _in_both_keyspaces(name: str, activity: Callable[[str], Awaitable[None]]) -> Activities:
    return {name: partial(activity, LOGGED), f"{name}, leaderless": partial(activity, LEADERLESS)}


def _plan(store: AgingStore, rng: random.Random) -> list[tuple[str, Callable[[], Awaitable[None]]]]:
    def shuffled(activities: Activities) -> list[Any]:
        return rng.sample(list(activities.items()), len(activities))

    churn = {
        **_in_both_keyspaces("renewed TTLs", store.renew_sessions),
        **_in_both_keyspaces("mass expiry", store.expire_at_once),
        "deleted collections": store.delete_collections,
    }
    walks = {
        "SCAN": store.scan,
        "RANDOMKEY": store.random_key,
        "KEYS": store.list_keys,
        "DBSIZE": store.count_keys,
        "index build": store.build_index,
        "scrub": store.scrub,
        "snapshot": store.read_snapshots,
        "restart": store.restart,
    }
    plan = [("start", store.open), ("start", store.create_keyspaces), ("start", store.add_lasting_keys)]
    # New keys would break up the run that the clean-up leaves, and a migration leaves the old records behind.
    for step in shuffled(churn):
        plan += [step, shuffled(walks)[0]]
    plan += shuffled(_in_both_keyspaces("SCAN and UNLINK", store.scan_and_unlink))
    plan += [*shuffled(walks), ("eviction", store.evict)]
    plan += shuffled(_in_both_keyspaces("migration", store.migrate))
    return [*plan, ("FLUSHALL", store.flush_all), *shuffled(walks)]


async def _run(directory: Path, meter: EngineMeter, rng: random.Random) -> None:
    store = AgingStore(directory, meter, rng)
    try:
        for meter.activity, activity in _plan(store, rng):
            await activity()
            await store.write_tables()
    finally:
        await store.node.close()


def measure(seed: int) -> dict[str, dict[str, Peak]]:
    """Return the most bytes that one call and one turn of the loop have read, by activity."""
    with tempfile.TemporaryDirectory() as path, virtual_environment(seed) as loop, metered_engines() as meter:
        loop.run_until_complete(asyncio.wait_for(_run(Path(path), meter, random.Random(seed)), TIMEOUT_S))
        return meter.peaks


def over_budget(peaks: dict[str, dict[str, Peak]]) -> list[str]:
    """Describe each activity that has exceeded a budget."""
    return [
        f"{activity}: {peak.read_bytes:,} bytes in one {kind}, in {peak.callers}"
        for kind, by_activity in peaks.items()
        for activity, peak in by_activity.items()
        if peak.read_bytes > BUDGET_BYTES[kind]
    ]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cost.churn", description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--all", action="store_true", help="also list the counts that are within budget")
    options = parser.parse_args()
    peaks = measure(options.seed)
    for kind, by_activity in peaks.items() if options.all else ():
        print(f"The most bytes read in one {kind}")
        for activity, peak in by_activity.items():
            print(f"  {activity:<28}{peak.read_bytes:>12,}  {peak.callers}")
    if excesses := over_budget(peaks):
        sys.exit("\n".join([f"Over the budgets of {BUDGET_BYTES}:", *excesses]))
    print(f"Within the budgets of {BUDGET_BYTES}")


if __name__ == "__main__":
    main()
