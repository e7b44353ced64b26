"""Runs `comity import --follow --replace-all` from a Redis server into the store's cluster.

The follower is real. Its source is not: a small local copy stands in for the server and its replication.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import closing

from comity.ops.follow.follower import Follower
from comity.ops.follow.requests import Ending
from comity.ops.follow.source import Changes, Position, Stored, place_of
from comity.ops.importer.aof.scratch import ScratchDatabase
from comity.ops.transfer.target import Target
from comity.simulator.runtime.cluster import Cluster
from comity.simulator.settings import Action
from comity.store.engines.memory import MemoryEngine
from comity.units import MILLISECOND_NS
from comity_selftest.combined.history import Call, History
from comity_selftest.combined.store.front import KEY
from comity_selftest.harness.tools import Tools, addresses_of


class RedisSource:
    """A follower's `Source` with one database. A key that it lacks may be deleted in the destination."""

    def __init__(self, tools: Tools, history: History) -> None:
        self._tools, self._history = tools, history
        self._copy, self._names = ScratchDatabase(1, MemoryEngine()), set[bytes]()
        self._changes = Changes(everything=True)

    def write(self, key: bytes) -> None:
        """Set a key, as a client of the server."""
        self._copy.execute([b"SET", key, b"imported"])
        self._names.add(key)
        self._changes.add(0, key)

    def flush(self) -> None:
        """Delete all keys, as a client of the server."""
        self._names.clear()
        self._changes.databases.add(0)

    def advance(self, wait_s: float) -> Changes:
        self._tools.threads.sleep(wait_s)
        changes, self._changes = self._changes, Changes()
        return changes

    def position(self) -> Position:
        return Position(self._tools.time_ns() // MILLISECOND_NS)

    def databases(self) -> Collection[int]:
        return [0]

    def keys(self, database: int, start: int = 0) -> Iterator[tuple[bytes, Stored]]:
        for key in sorted(self._names, key=place_of):
            if place_of(key) >= start and (stored := self.find(database, key)):
                yield key, stored

    def first_copy(self, database: int) -> None:
        return None

    def find(self, database: int, key: bytes) -> Stored | None:
        if not database and key in self._names and (cell := self._copy.cell(key)):
            return Stored(self._copy.machine.context, cell)
        action = Action(number=0, client=0, at_ms=0, node=0, command=f"DEL {key.decode()}", database=database)
        self._history.commands.append(Call(action, self._tools.threads.world.now_ns))
        return None

    def may_be_moving(self, database: int, key: bytes) -> bool:
        return False

    def libraries(self) -> dict[bytes, bytes]:
        return {}

    def block_writes(self) -> None:
        """Do nothing, because the writers have stopped."""

    def mark_end(self) -> None:
        """Do nothing, because every change is reported at once."""

    def confirm_end(self) -> bool:
        return self._changes == Changes()

    def close(self) -> None:
        """Do nothing, because the copy is in memory."""


def run_import(tools: Tools, cluster: Cluster, history: History, cutover_ns: int) -> Counter[str]:
    """On a thread of `tools`, follow a server that is flushed halfway, and then cut over.

    After its flush, the server gets a key with the name of the store.
    """
    source, world = RedisSource(tools, history), cluster.world
    half_ns = (cutover_ns - world.now_ns) // 2
    source.write(b"k-imported")
    world.after(half_ns, source.flush)
    for key in (b"k-imported-later", KEY):
        world.after(3 * half_ns // 2, source.write, key)
    with closing(tools.insist(lambda: Target(addresses_of(cluster), waiting=lambda _: None))) as target:
        follower = Follower(source, target)
        world.at(
            max(cutover_ns, world.now_ns), follower.submit, Ending(are_writers_stopped=True, is_forced=True)
        )
        follower.run()
        is_rejected = target.report.is_rejected(0, KEY)
    deleted = {each.action.command for each in history.commands if not each.action.number}
    return Counter(
        {"imports": 1, "keys that an import replaced": len(deleted), "rejected imports": is_rejected}
    )
