"""Takes each node and the backup away under light load, and fails if one then copies all data."""

import json
import random
import time
from collections.abc import Callable
from functools import partial

from benchmarks.sizing.data import DataSet, connect
from benchmarks.sizing.meter import Meter
from comity.backup.archive import Archive
from comity.backup.format import Chunk
from comity.chaos.cluster import Cluster, Node
from comity.ops.processes import ServerProcess

WRITES_PER_S = 100
"""How many random keys the load rewrites. It reads as many others."""
PAUSE_S = 0.2


class FullCopy(RuntimeError):
    """A node or the backup received a snapshot, although the log would have done."""


def has_recovery_point(backup: ServerProcess, node: Node, since_s: float) -> bool:
    """Return whether the backup has a complete recovery point from after a Unix time."""
    backup.expect_running()
    with node.client(30.0) as client:
        progress = json.loads(client.execute_command("COMITY.BACKUP"))  # type: ignore[no-untyped-call]
    return bool(progress and progress["newest_ms"] > 1000 * since_s)


class Reboots:
    """A rolling reboot of a cluster with one shard. The backup is away together with the last node."""

    def __init__(
        self, cluster: Cluster, data: DataSet, meter: Meter, backup: ServerProcess, archive: Archive
    ) -> None:
        self._cluster, self._data, self._meter = cluster, data, meter
        self._backup, self._archive = backup, archive
        self._generations = {node: _store(node, "generation") for node in cluster.nodes}
        """A snapshot changes the generation of the node that installs it."""
        self._earlier_packs = set(archive.list_packs())
        self._serving = cluster.nodes[0]
        self._random, self._began_s, self._writes = random.Random(0), time.monotonic(), 0

    def run(self, away_s: float) -> dict[str, float]:
        """Return the seconds that each process took from its start until it had caught up."""
        nodes, catch_up_s = self._cluster.nodes, {}
        for at, node in enumerate(nodes):
            self._serving = nodes[at - 1]
            away: list[ServerProcess] = [self._backup, node] if node is nodes[-1] else [node]
            for process in away:
                process.stop()
            back_s = time.monotonic() + away_s
            self._load_until("the end of the absence", partial(_has_passed, back_s))
            catch_up_s |= {process.name: self._bring_back(process) for process in reversed(away)}
            self._load_until("the backup", partial(self._is_backed_up, time.time()))
            for each, generation in self._generations.items():
                if _store(each, "generation") != generation:
                    raise FullCopy(f"{each.name} received a snapshot")
        # A recovery point takes a while, so only the second from now is sure to have the last write.
        for _ in range(2):
            self._meter.wait("the last writes", partial(self._is_backed_up, time.time()), PAUSE_S)
        self._refuse_backup_snapshots()
        return catch_up_s

    def _bring_back(self, process: ServerProcess) -> float:
        applied, began_s = _store(self._serving, "applied"), time.time()
        process.start()
        if isinstance(process, Node):
            self._load_until(
                process.name, lambda: process.healthy() and _store(process, "applied") >= applied
            )
        else:
            self._load_until(process.name, partial(self._is_backed_up, began_s))
        return time.time() - began_s

    def _is_backed_up(self, since_s: float) -> bool:
        return has_recovery_point(self._backup, self._serving, since_s)

    def _refuse_backup_snapshots(self) -> None:
        added = [name for name in self._archive.list_packs() if name not in self._earlier_packs]
        for pack in self._archive.read_packs(added):
            if any(isinstance(piece, Chunk) for piece in pack.pieces):
                raise FullCopy("the backup took another snapshot")

    def _load_until(self, what: str, condition: Callable[[], bool]) -> None:
        def holds() -> bool:
            try:
                self._send_due_requests()
            except OSError as error:  # The meter would try again, and a write would be missing.
                raise RuntimeError(f"the load on {self._serving.name} failed: {error}") from error
            return condition()

        self._meter.wait(what, holds, PAUSE_S)

    def _send_due_requests(self) -> None:
        data, due = self._data, int((time.monotonic() - self._began_s) * WRITES_PER_S) - self._writes
        written, read = (self._random.choices(range(data.keys), k=due) for _ in range(2))
        self._writes += due
        data.versions |= {number: data.versions.get(number, 0) + 1 for number in written}
        with connect(self._serving.endpoint) as connection:
            data.write(connection, written)
            data.compare(connection, read)


def _has_passed(monotonic_s: float) -> bool:
    return time.monotonic() >= monotonic_s


def _store(node: Node, figure: str) -> int:
    with node.client(30.0) as client:
        status = json.loads(client.execute_command("COMITY.STATUS"))  # type: ignore[no-untyped-call]
    return int(status["store"][figure])
