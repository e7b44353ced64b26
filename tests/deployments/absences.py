"""A generated operator in virtual time, who keeps a replica and the backup away while the writes continue.

Whether the log must reach follows from what the clients have written, and not from what the nodes report.
"""

import time
from collections import Counter
from random import Random
from unittest.mock import patch

from tests.deployments.machines import BackupProcess, comity
from tests.deployments.network import NodeProcess
from tests.deployments.site import isolate
from tests.deployments.small_cluster import KEPT_BYTES, KEYS, URL, VALUE_BYTES, SmallCluster
from tests.support.backup_cluster import image_contents

from comity.backup.errors import DamageError
from comity.backup.format import WHOLE, Chunk
from comity.backup.replay import replay
from comity.ops.backup_common import archive_at
from comity.server.config import ServerConfig
from comity.store.engines.memory import MemoryEngine

MODES = "default", "raft", "chain", "primary-backup"
REACH_BYTES = KEPT_BYTES // 2
"""A reader that missed less must get no snapshot. The rest allows for overhead and whole blocks."""
LONG_S = 70


class NeedlessCopy(AssertionError):
    """The shard was copied although the log should have reached."""


class WrongRestore(AssertionError):
    """A complete recovery point does not give the data of its time."""


class Absences:
    def __init__(self, home, seed, monkeypatch):
        self.home, self.random, self.counts = home, Random(seed), Counter()
        self.cluster = SmallCluster(home, self.random, monkeypatch, MODES[seed % len(MODES)])
        isolate(home, seed, monkeypatch)
        self.target, self.backup = f"file://{home}/backup", None
        self._seen_segments = set()
        self._backed_up_bytes = 0
        """What had been written at the newest recovery point."""

    def run(self, floods):
        """Run a round for each item, which says how many times the kept log is overwritten in it."""
        try:
            self.cluster.set_up()
            self._start_backup()
            self._check_backup("first copies")
            for flood in floods:
                self._round(flood)
            self._check_restores()
        finally:
            if self.backup:
                self.backup.kill()
            self.cluster.close()
        return self.counts

    def _note(self, what):
        print(f"{time.monotonic():.2f} s, {self.cluster.written_bytes} bytes: {what}")

    def _round(self, flood):
        random = self.random
        absences = [self._replica_absence(), self._backup_absence()]
        for absence in random.sample(absences, 2):
            next(absence)
            self._write()
        events = [self._restart_node, self._restart_all, self._change_leader]
        events = [*random.choices(events, k=2), self._wait, lambda: self._flood(flood)]
        for event in random.sample(events, len(events)):
            leader = self.cluster.leader()
            event()
            self._write()
            self.counts["changes of leader during absences"] += self.cluster.leader() != leader
        for absence in random.sample(absences, 2):
            next(absence, None)
            self._write()
        if random.random() < 0.3:
            self._restart_all()
        self._check_backup("checks of a running backup")

    def _write(self):
        for _ in range(self.random.randint(1, 3)):
            self.cluster.write(self.random.sample(range(KEYS), self.random.randint(1, 3)))

    def _flood(self, times):
        for _ in range(round(times * KEPT_BYTES / VALUE_BYTES / 20)):
            self.cluster.write(self.random.sample(range(KEYS), 20))

    def _wait(self):
        time.sleep(self.random.choice((3, LONG_S)))

    # -- replicas

    def _restart_node(self):
        self._restart([self.random.choice(sorted(self.cluster.nodes))])

    def _restart_all(self):
        self._restart(sorted(self.cluster.nodes))

    def _restart(self, nodes):
        self._note(f"nodes {nodes} restart")
        for action in (self.cluster.stop, self.cluster.start):
            for node in nodes:
                action(node)
        self.cluster.converge()
        self.counts["restarts of nodes"] += len(nodes)

    def _change_leader(self):
        cluster, node = self.cluster, self.cluster.leader()
        if (replica := cluster.replicas()[node]).uses_views:
            self._restart([node])
        else:
            self._note(f"node {node} transfers its leadership")
            cluster.nodes[node].enter(replica.transfer_leadership)
            time.sleep(0.3)

    def _replica_absence(self):
        cluster, node = self.cluster, self.random.choice(sorted(self.cluster.nodes))
        cluster.converge()
        cluster.installs.clear()
        since_bytes, since_s = cluster.written_bytes, time.monotonic()
        self._note(f"node {node} leaves")
        cluster.stop(node)
        yield
        kind = "long absences" if time.monotonic() - since_s >= LONG_S else "short absences"
        self._note(f"node {node} returns")
        cluster.start(node)
        cluster.converge()
        if others := cluster.installs.keys() - {node}:
            raise NeedlessCopy(f"nodes {others} got a snapshot, although they were not away")
        self._judge(kind, cluster.written_bytes - since_bytes, node in cluster.installs)

    def _judge(self, kind, missed_bytes, was_copied):
        if was_copied and missed_bytes < REACH_BYTES:
            raise NeedlessCopy(f"{kind}: a full copy after only {missed_bytes} bytes")
        self.counts[f"{kind}, {'with a snapshot' if was_copied else 'from the log'}"] += 1

    # -- the backup

    def _start_backup(self):
        def serve(service):
            self.backup = BackupProcess(service)
            service.resume()

        def has_started():
            return comity("backup", "run", self.target, *options).returncode == 0

        spool = self.random.choice(("spool", "spool", "other-spool"))
        options = "--url", URL, "--spool", self.home / spool, "--snapshot-every", "6h"
        self._note(f"the backup starts with {spool}")
        with patch("comity.cli.backup._serve", serve):
            self.cluster.wait_until("the backup starts", has_started)

    def _stop_backup(self):
        backup, self.backup = self.backup, None
        if self.random.random() < 0.5:
            self._note("the backup captures without an upload")
            backup.service.capture.capture()
        end = self.random.choice((backup.stop, backup.kill))
        self._note(f"the backup ends: {end.__name__}")
        end()

    def _backup_absence(self):
        self._stop_backup()
        yield
        self._start_backup()
        if self.random.random() < 0.3:
            self._stop_backup()
            self._write()
            self._start_backup()
        self._check_backup("restarts of the backup")

    def _check_backup(self, kind):
        """Wait for a new recovery point, restore it, and look for snapshots among the new segments."""
        cluster, spool = self.cluster, self.backup.service.spool
        cluster.write(())

        def is_current():
            self.backup.step()
            return spool.newest_ms > cluster.history[-1][0]

        cluster.wait_until("the backup has a new recovery point", is_current)
        self._check_point(spool.newest_point)
        archive = archive_at(self.target, "")
        new = archive.list_packs().keys() - self._seen_segments
        pieces = [piece for name in new for piece in archive.read_pack(name).pieces]
        (shard,) = {each.number for each in cluster.replicas().values()}
        was_copied = any(isinstance(piece, Chunk) and piece.group == shard for piece in pieces)
        self._judge(kind, cluster.written_bytes - self._backed_up_bytes, was_copied)
        self._seen_segments |= new
        self._backed_up_bytes = cluster.written_bytes

    def _check_point(self, name):
        archive = archive_at(self.target, "")
        try:
            image = replay(archive, archive.list_packs(), name, MemoryEngine())
        except DamageError as error:
            raise WrongRestore(str(error)) from error
        self._compare(name, image_contents(image), self.cluster.data_at(name.at_ms))

    def _compare(self, what, found, expected):
        if wrong := [key for key in found | expected if found.get(key) != expected.get(key)]:
            raise WrongRestore(f"{what} differs in {len(wrong)} keys, such as {wrong[:3]}")
        self.counts["restores"] += 1

    def _check_restores(self):
        """Check that earlier recovery points are still right, and start a new cluster from the newest."""
        cluster = self.cluster
        points = [name for name in archive_at(self.target, "").list_packs() if name.kind == WHOLE]
        for name in self.random.sample(points, 3):
            self._check_point(name)
        self._stop_backup()
        cluster.close()
        done = comity("restore", self.target, "--data", self.home / "restored")
        assert done.returncode == 0, done.stderr
        NodeProcess(cluster.network, ServerConfig(data=str(self.home / "restored/node-1"), reserve_bytes=0))
        (keys,) = cluster.send(("KEYS", "*"))
        (values,) = cluster.send(("MGET", *keys))
        self._compare("the restored cluster", dict(zip(keys, values, strict=True)), cluster.data)
