"""One run of the soak test: the workload under faults, the final check, and the restore."""

import json
import random
import secrets
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.soak.cluster import FAULTS, SoakCluster
from tests.soak.connection import Connection, Indeterminate, Rejected
from tests.soak.oracle import Key, Violation
from tests.soak.records import DATABASES, KINDS, PASSWORD, SETUP, SHORT_TTL_MS, USER, Record
from tests.soak.resources import MIN_JUDGED_S, Samples, trend
from tests.soak.workload import Client, check_accounts, check_record
from tests.support.backup_commands import run_command
from tests.support.waiting import until

from comity.backup.errors import format_time
from comity.chaos.cluster import Node, NotConverged
from comity.chaos.faults import FaultEvent, Nemesis
from comity.ops import login
from comity.ops.processes import ProcessFailed, ServerProcess

CLIENTS = 6
SETTLE_TIMEOUT_S = 120.0
SAVE_EVERY_S = 60.0
PLANTS = ("lost-write", "stray-key", "stale-restore")
"""The defects that a run can plant, to show that its checks fail."""


@dataclass
class Result:
    """The findings of a run. It has passed if `problems` and `untested` are both empty."""

    problems: list[str] = field(default_factory=list)
    untested: list[str] = field(default_factory=list)
    """What did not happen or could not be judged, usually because the run was short."""
    counts: Counter[str] = field(default_factory=Counter)


class Soak:
    """A run of `duration_s` seconds that keeps its data, logs and samples in the empty `directory`.

    `rate` is the target number of steps per second of all clients together. `plant` is one of `PLANTS`.
    """

    def __init__(
        self,
        directory: Path,
        duration_s: float = 3600.0,
        seed: int = 1,
        rate: float = 200.0,
        plant: str = "",
        log: Callable[[str], None] = print,
    ) -> None:
        self.directory, self.duration_s, self.seed = directory.resolve(), duration_s, seed
        self.rate, self.plant, self._log = rate, plant, log
        self.result, self._samples = Result(), Samples()
        self._began_ms = 0
        """The Unix time at which the clients started."""
        self._saved_at_s = 0.0
        self._backup_words = (
            f"file://{self.directory / 'backup'}",
            f"--encryption-key=file:{self.directory / 'backup.key'}",
        )

    def log(self, text: str) -> None:
        self._log(f"{time.strftime('%X')} {text}")

    def run(self) -> Result:
        """Run the test. Raises `CannotCutLinks` unless network namespaces are available."""
        with ExitStack() as stack:
            cluster = stack.enter_context(SoakCluster(self.directory))
            stack.callback(login.use, login.current())
            login.use(cluster.login)
            cluster.start()
            for command in SETUP:
                cluster.call(*command)
            backup = self._backup_process(cluster)
            stack.callback(backup.kill)
            backup.start()
            until("the backup's first recovery point", lambda: self._backup_status(cluster).get("newest_ms"))
            try:
                records = self._apply_load(cluster, backup)
                self._check_final_state(cluster, backup, records)
            except (AssertionError, NotConverged, ProcessFailed) as error:
                self.result.problems.append(str(error))
            self.result.counts.update(cluster.changes)
        self._judge_samples()
        wanted = ["rejected", "indeterminate", "expired", "evicted", "ALTERs", "nodes replaced"]
        wanted += [*(kind.__name__ for kind in KINDS), *(f"{family} faults" for family in FAULTS)]
        self.result.untested += [name for name in wanted if not self.result.counts[name]]
        return self.result

    def _backup_process(self, cluster: SoakCluster) -> ServerProcess:
        """Return a backup whose snapshots, retention and test restores all recur during the run."""
        (self.directory / "backup.key").write_text(secrets.token_hex(32))
        period_s = max(15, int(self.duration_s / 30))
        command = [sys.executable, "-m", "comity", "backup", "run", *self._backup_words]
        command += [f"--spool={self.directory / 'spool'}", f"--snapshot-every={period_s}s"]
        command += [f"--keep={2 * period_s}s", f"--verify-every={3 * period_s}s"]
        url = cluster.login.url(",".join(node.endpoint.redis_address for node in cluster.nodes[:2]))
        environment = {"COMITY_URL": url, "COMITY_CA": cluster.login.ca}
        return ServerProcess("the backup", command, self.directory / "backup.log", environment=environment)

    @staticmethod
    def _backup_status(cluster: SoakCluster) -> dict[str, Any]:
        return json.loads(cluster.call("COMITY.BACKUP")) or {}

    # -- the workload

    def _apply_load(self, cluster: SoakCluster, backup: ServerProcess) -> list[Record]:
        """Run the clients and the nemesis until the time is up or something fails. Return all records."""
        stopping, user = threading.Event(), cluster.login._replace(user=USER, password=PASSWORD)

        def connect(rng: random.Random) -> Connection:
            return Connection(rng.choice(cluster.nodes).endpoint, user)

        clients = [Client(each, self.seed, self.rate / CLIENTS, connect, stopping) for each in range(CLIENTS)]
        nemesis = Nemesis(cluster, list(FAULTS), self.seed, self._on_fault, FAULTS)
        for thread in (*clients, nemesis):
            thread.start()
        began_s, self._began_ms = time.monotonic(), int(1000 * time.time())
        try:
            while (at_s := time.monotonic() - began_s) < self.duration_s:
                self._sample(cluster, backup, at_s)
                if stopping.wait(1.0) or not nemesis.is_alive() or nemesis.crashes or not backup.running:
                    break
        finally:
            nemesis.finish()
            stopping.set()
            for client in clients:
                client.join()
        if nemesis.error is not None:
            raise nemesis.error
        self.result.problems += nemesis.crashes + nemesis.recoveries_missed
        for client in clients:
            self.result.problems += client.problems
            self.result.counts.update(client.counts)
        backup.expect_running()
        assert at_s >= self.duration_s, f"the run was cut short after {at_s:.0f} s"
        return [record for client in clients for record in client.records]

    def _on_fault(self, event: FaultEvent) -> None:
        if not event.healed_ns:
            family = next(name for name, some in FAULTS.items() if event.kind in [each.kind for each in some])
            self.result.counts[f"{family} faults"] += 1
            self.log(f"{event.kind}: {event.detail}")

    def _sample(self, cluster: SoakCluster, backup: ServerProcess, at_s: float) -> None:
        for node in cluster.nodes:
            name = node.name if node.number < 3 else "replaced nodes"
            self._samples.add_memory(name, at_s, node.pid)
            self._samples.add_disk(name, at_s, node.data)
        self._samples.add_memory("backup", at_s, backup.pid)
        if at_s - self._saved_at_s >= SAVE_EVERY_S:
            self._saved_at_s = at_s
            self._samples.save(self.directory / "samples.json")

    def _judge_samples(self) -> None:
        self._samples.save(self.directory / "samples.json")
        for name, samples in self._samples.series.items():
            if (found := trend(samples, self.duration_s)) is None:
                self.result.untested.append(name)
                continue
            text = f"{name}: {found.early / 2**20:.1f} MiB early, {found.late / 2**20:.1f} MiB late"
            self.log(text)
            if self.duration_s < MIN_JUDGED_S:
                self.result.untested.append(name)
            elif not found.flat:
                self.result.problems.append(f"not flat: {text}")

    # -- the final checks

    def _check_final_state(self, cluster: SoakCluster, backup: ServerProcess, records: list[Record]) -> None:
        """Crash all nodes, check all data, and compare it with a restore of the backup."""
        while cluster.replacing:
            assert cluster.advance_replacement(SETTLE_TIMEOUT_S), "a node replacement did not finish"
        self.log("killing all nodes")
        for node in cluster.nodes:
            assert not node.crashed(), f"{node.name} exited unexpectedly\n{node.tail()}"
            node.kill()
        cluster.start(SETTLE_TIMEOUT_S)
        time.sleep(SHORT_TTL_MS / 1000)  # No key may expire between the two copies that are compared.
        self._plant_in_cluster(cluster, records)
        live = self._check_data(cluster.node(1), records)
        self._compare_replicas(cluster)
        self.log(f"{len(live):,} keys match the oracle, and the replicas are equal")
        checked_ms = 1000 * time.time()

        def backed_up() -> bool:
            time.sleep(0.1)
            status = self._backup_status(cluster)
            assert not status.get("refuted"), f"a test restore failed: {status['refuted']}"
            return status.get("newest_ms", 0) > checked_ms

        until("a recovery point after the last write", backed_up, SETTLE_TIMEOUT_S)
        backup.stop(30.0)
        self.result.problems += cluster.stop()
        self._check_restore(cluster, records, live)

    def _plant_in_cluster(self, cluster: SoakCluster, records: Sequence[Record]) -> None:
        if self.plant == "stray-key":
            cluster.call("SET", "stray", "1")
        elif self.plant == "lost-write":
            keys = [each.keys[0] for each in records if not each.oracle.pending]
            next(key for key in keys if key.kind == "string" and cluster.call("DEL", key.name))

    def _check_data(self, node: Node, records: Sequence[Record]) -> dict[Key, Any]:
        """Check every record and that no other key exists. Return all keys with their values."""

        def attempt() -> list[dict[Key, Any]]:
            user = node.login._replace(user=USER, password=PASSWORD)
            try:
                with closing(Connection(node.endpoint, user, 10.0)) as connection:
                    found = check_accounts(connection)
                    for record in records:
                        found |= check_record(connection, record)[0]
                with closing(Connection(node.endpoint, node.login, 10.0)) as connection:
                    names = {each: connection.execute([("KEYS", "*")], each)[0] for each in DATABASES}
            except Rejected, Indeterminate:
                return []
            listed = {(database, name) for database, some in names.items() for name in some}
            if extra := listed - {key[:2] for key in found}:
                raise Violation(f"keys that were deleted or never written exist: {sorted(extra)}")
            if missing := {key[:2] for key in found if key.kind != "evictable"} - listed:
                raise Violation(f"KEYS leaves out {sorted(missing)}")
            return [found]

        return until(f"a read of all keys at {node.name}", attempt, SETTLE_TIMEOUT_S)[0]

    @staticmethod
    def _compare_replicas(cluster: SoakCluster) -> None:
        for keyspace in cluster.keyspaces():
            for shard in keyspace.shards if keyspace.replication != "paxos" else ():
                digests = cluster.digests(keyspace=shard["name"], nodes=[*map(cluster.node, shard["nodes"])])
                assert len(set(digests.values())) == 1, f"the replicas of {shard['name']} differ: {digests}"

    def _check_restore(self, cluster: SoakCluster, records: Sequence[Record], live: dict[Key, Any]) -> None:
        data = self.directory / "restored"
        earlier = (
            ("--partial", "--users=old", "--at", format_time(self._began_ms))
            if self.plant == "stale-restore"
            else ()
        )
        run_command("restore", *self._backup_words, "--data", data, "--data-key", cluster.disk_key, *earlier)
        node = cluster.restored_node(data / "node-1")
        try:
            node.start()
            cluster.wait_ready(SETTLE_TIMEOUT_S, [node])
            restored = self._check_data(node, records)
        except Violation as error:
            raise Violation(f"after the restore: {error}") from None
        finally:
            node.kill()
        # The restored cache may evict again, but the oracle has checked each key that it kept.
        differing = [key for key in live | restored if live.get(key) != restored.get(key)]
        differing = [key for key in differing if key.kind != "evictable" or key in restored]
        assert not differing, f"the restore differs from the cluster at {differing}"
        cached = [sum(key.kind == "evictable" for key in each) for each in (live, restored)]
        assert 2 * cached[1] >= cached[0], f"the restore has {cached[1]} of {cached[0]} cache entries"
        self.result.counts["keys restored"] = len(restored)
        self.log(f"{len(restored):,} restored keys match the cluster and the oracle")
