"""A generated operator in virtual time, who keeps a replica and the backup away while the writes continue.

Whether the log must reach follows from what the clients have written, and not from what the nodes report.
"""

import os
import time
from collections import Counter
from functools import partial
from random import Random
from typing import NamedTuple
from unittest.mock import patch

import pytest
import redis
from tests.deployments.disks import FULL, SHORTAGES
from tests.deployments.machines import BackupProcess, comity
from tests.deployments.network import SECOND_NS, NodeProcess
from tests.deployments.site import isolate
from tests.deployments.small_cluster import HOSTS, KEPT_BYTES, KEYS, URL, VALUE_BYTES, SmallCluster
from tests.support.backup_cluster import image_contents

from comity.backup.before_event import replay_before
from comity.backup.errors import DamageError
from comity.backup.format import WHOLE, Chunk
from comity.backup.replay import replay
from comity.keyspaces import destructive_events
from comity.node.groups import segment_retention
from comity.ops.backup_common import archive_at
from comity.server.config import ServerConfig
from comity.store.engines.memory import MemoryEngine

MODES = "default", "raft", "chain", "primary-backup"
REACH_BYTES = KEPT_BYTES // 2
"""A reader that missed less must get no snapshot. The rest allows for overhead and whole blocks."""
LONG_S = 70
KEEP_S, GRACE_S = 20, 10
"""Shortened, so that a long absence outlasts both."""
HOLD_S = 3600
"""The age at which, by the manual, a kept file is deleted although a reader is away."""
CHECK_S = 6
"""A node looks for expired files within this time."""
READERS = REPLICA, BACKUP = "replica", "backup"
FLUSH, ROTATION, DAMAGE = "flush", "rotation", "damage"


class Round(NamedTuple):
    flood: int = 0
    """How many times the kept log is overwritten."""
    incidents: tuple[str, ...] = ()
    away: tuple[str, ...] = READERS
    wait_s: int = 3
    quiet: bool = False
    """Whether the shard's last write has expired from the kept files before the first reader leaves."""


def random_rounds(seed):
    random = Random(seed)
    rounds = [
        Round(
            random.choice((0, 0, 0, 0, 1, 2)),
            (
                *random.choice(((), (ROTATION,))),
                *random.choice(((), (), (FLUSH,), (FLUSH,), (DAMAGE,), (random.choice(SHORTAGES),))),
            ),
            random.choice((READERS, READERS, (REPLICA,), (BACKUP,))),
            random.choice((3, LONG_S)),
            quiet=seed % 5 == 4,
        )
        for _ in range(1 if seed % 3 else 2)
    ]
    if seed % 3 == 1:  # Most incidents justify a snapshot, so add a round in which nothing does.
        rounds.append(Round(wait_s=random.choice((3, LONG_S))))
    return rounds


class NeedlessCopy(AssertionError):
    """The shard was copied although the log should have reached."""


class WrongRestore(AssertionError):
    """A complete recovery point does not give the data of its time."""


class KeptTooLong(AssertionError):
    """A kept file has outlived its stated time."""


class Absences:
    def __init__(self, home, seed, monkeypatch):
        self.home, self.random, self.counts = home, Random(seed), Counter()
        self.cluster = SmallCluster(home, self.random, monkeypatch, MODES[seed % len(MODES)])
        isolate(home, seed, monkeypatch)
        monkeypatch.setattr(segment_retention, "KEEP_MS", KEEP_S * 1000)
        monkeypatch.setattr(segment_retention, "GRACE_NS", GRACE_S * SECOND_NS)
        self._may_be_copied = set()
        """The readers for which an incident of this round justifies a snapshot."""
        self._flushed_data = None
        """What the undo of this round's flush must bring back, unless the backup has needed a snapshot."""
        self.target, self.backup = f"file://{home}/backup", None
        self._seen_segments = set()
        self._backed_up_bytes = 0
        """What had been written at the newest recovery point."""

    def run(self, *rounds):
        """Return how often each situation occurred."""
        if any(ROTATION in each.incidents for each in rounds):
            self.cluster.master_keys = {node: self._new_master_key() for node in HOSTS}
        try:
            self.cluster.set_up()
            self._start_backup()
            self._check_backup("first copies")
            for each in rounds:
                self._round(each)
            self._check_expiry()
            self._check_restores()
        finally:
            if self.backup:
                self.backup.kill()
            self.cluster.close()
        return self.counts

    def _note(self, what):
        print(f"{time.monotonic():.2f} s, {self.cluster.written_bytes} bytes: {what}")

    def _round(self, plan):
        random = self.random
        self._note(plan)
        if plan.quiet:
            self._fall_quiet()
        absences = [
            self._replica_absence() if each == REPLICA else self._backup_absence() for each in plan.away
        ]
        for absence in random.sample(absences, len(absences)):
            next(absence)
            self._write()
        self.counts["absences beyond the live WAL"] += self._push_out_of_wal()
        incidents = {FLUSH: self._flush, ROTATION: self._rotate_keys, DAMAGE: self._damage}
        incidents |= {each: partial(self._fill_disks, each) for each in SHORTAGES}
        events = random.choices([self._restart_node, self._restart_all, self._change_leader], k=2)
        events += [partial(self._wait, plan.wait_s), partial(self._flood, plan.flood)]
        events += [incidents[each] for each in plan.incidents]
        for event in random.sample(events, len(events)):
            leader = self.cluster.leader()
            event()
            self._write()
            self._step_backup()
            self.counts["changes of leader during absences"] += self.cluster.leader() != leader
        for absence in random.sample(absences, len(absences)):
            next(absence, None)
            self._write()
        if random.random() < 0.3:
            self._restart_all()
        self._check_backup("checks of a running backup")
        if FLUSH in plan.incidents:
            if self._flushed_data:
                self._check_undo()
            self.cluster.fill()
            self._check_backup("checks after a refill")
        self._may_be_copied.clear()

    def _fall_quiet(self):
        """Let the idle nodes shorten their WALs, as they do at the real sizes, and let those files expire."""
        cluster = self.cluster
        with patch.multiple(
            "comity.node.groups.space_reclaimer", MIN_WAL_BYTES=4000, MAX_COPIED_LOG_BYTES=4000
        ):
            cluster.write(range(5))
            self._wait(2 * KEEP_S + GRACE_S)
        self._backed_up_bytes = cluster.written_bytes
        files = [*cluster.kept_files(), *self.home.glob("node-*/wal/*")]
        if any(cluster.data[b"k:0"] in file.read_bytes() for file in files):
            raise KeptTooLong("the logs of idle nodes still have the last write")

    def _push_out_of_wal(self):
        """Write until the present segments have left the WAL. Return False if that takes too many writes."""
        cluster = self.cluster
        live = [file for node in cluster.nodes for file in cluster.directory(node).glob("wal/*")]
        for _ in range(16):
            cluster.write(self.random.sample(range(KEYS), 2))
            self._step_backup()
            if not any(file.exists() for file in live):
                return True
        return False

    def _write(self):
        for _ in range(self.random.randint(1, 3)):
            self.cluster.write(self.random.sample(range(KEYS), self.random.randint(1, 3)))

    def _flood(self, times):
        for _ in range(round(times * KEPT_BYTES / VALUE_BYTES / 20)):
            self.cluster.write(self.random.sample(range(KEYS), 20))

    def _wait(self, seconds):
        for _ in range(0, seconds, 3):
            self._step_backup()
            time.sleep(3)

    # -- incidents

    def _flush(self):
        cluster = self.cluster
        self._note("a client flushes")
        cluster.converge()
        self._flushed_data = cluster.data
        cluster.send(("FLUSHALL",))
        cluster.record({})
        self._may_be_copied.add(REPLICA)  # The snapshot is now smaller than the log.
        self.counts[f"flushes {'with' if self.backup else 'without'} the backup"] += 1
        self._wait(CHECK_S)

    def _check_undo(self):
        """Restore the data just before the flush, as `comity restore --before` does."""
        archive = archive_at(self.target, "")
        listing = archive.list_packs()
        newest = replay(archive, listing, self.backup.service.spool.newest_point, MemoryEngine())
        event = destructive_events.log_of(newest.catalogue).events[-1]
        before = replay_before(archive, listing, event, MemoryEngine())
        if before is None or before.incomplete_groups:
            raise WrongRestore("the flush cannot be undone exactly")
        self._compare("the data before the flush", image_contents(before.image), self._flushed_data)
        self.counts["restores to before a flush"] += 1

    def _new_master_key(self):
        file = self.home / f"{self.random.getrandbits(32)}.key"
        file.write_text(self.random.randbytes(32).hex())
        return f"file:{file}"

    def _rotate_keys(self):
        cluster = self.cluster
        self._note("the data keys and master keys are rotated")
        self.counts["files kept across a rotation"] += len(cluster.kept_files())
        for node, old in cluster.master_keys.items():
            new = cluster.master_keys[node] = self._new_master_key()
            options = "--data", cluster.directory(node), "--encryption-key", old, "--to", new
            done = comity("encryption-keys", "rotate", *options)
            assert done.returncode == 0, done.stderr
        self._restart_all()
        assert not any(b"k:write-" in file.read_bytes() for file in cluster.kept_files())

    def _damage(self):
        random = self.random
        self._may_be_copied.update(READERS)
        for node in self.cluster.nodes:
            for file in self.cluster.kept_files(node)[-random.randint(1, 3) :]:
                data, stat = file.read_bytes(), file.stat()
                at = random.randint(0, len(data))
                self._note(f"{file.name} of node {node} is damaged")
                file.write_bytes(data[:at] + random.choice((b"", random.randbytes(8) + data[at + 8 :])))
                os.utime(file, ns=(stat.st_atime_ns, stat.st_mtime_ns))
                if random.random() < 0.2:
                    file.unlink()
                self.counts["damaged files"] += 1

    def _fill_disks(self, shortage):
        """Let another program take the disks' space for a while. `NodeWithDisk` judges the refusals."""
        cluster = self.cluster
        self._note(f"the disks are {shortage}")
        self._may_be_copied.update(READERS)
        self._push_out_of_wal()
        kept, leader = cluster.kept_files(), cluster.leader()
        for process in cluster.nodes.values():
            process.shortage = shortage
        cluster.write([0])
        if shortage == FULL:
            with (
                redis.Redis(host=HOSTS[leader], socket_timeout=5) as client,
                pytest.raises(redis.ResponseError, match="MISCONF"),
            ):
                client.set("k:refused", "")
        else:
            self._flood(0.2)
        self.counts[f"files deleted from a {shortage} disk"] += sum(not file.exists() for file in kept)
        for process in cluster.nodes.values():
            process.shortage = None
        self._wait(3)

    def _check_expiry(self):
        """Kept files go soon if every reader is back, and after an hour otherwise."""
        cluster, is_away = self.cluster, self.random.random() < 0.5
        self._push_out_of_wal()
        self._check_backup("checks of a running backup")
        if is_away:
            cluster.stop(self.random.choice(sorted(HOSTS)))
            time.sleep(3)
        kept = cluster.kept_files()
        if is_away:
            cluster.network.now_ns += HOLD_S * SECOND_NS  # A step of the wall clock alone would age nothing.
            time.sleep(CHECK_S)
        else:
            self._wait(KEEP_S + CHECK_S)
        if left := [file for file in kept if file.exists()]:
            raise KeptTooLong(f"{len(left)} files, such as {left[0]}, with a node away: {is_away}")
        self.counts["expired files"] += len(kept)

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
        self._judge(REPLICA, kind, cluster.written_bytes - since_bytes, node in cluster.installs)

    def _judge(self, reader, kind, missed_bytes, was_copied):
        if was_copied and missed_bytes < REACH_BYTES:
            if reader not in self._may_be_copied:
                raise NeedlessCopy(f"{kind}: a full copy after only {missed_bytes} bytes")
            self.counts["snapshots after an incident"] += 1
        self.counts[f"{kind}, {'with a snapshot' if was_copied else 'from the log'}"] += 1

    # -- the backup

    def _start_backup(self):
        def serve(service):
            self.backup = BackupProcess(service)
            service.resume()

        def has_started():
            return comity("backup", "run", self.target, *options).returncode == 0

        spool = self.random.choice(("spool", "spool", "other-spool"))
        options = "--url", URL, "--spool", self.home / spool, "--snapshot-every", "6h", "--unencrypted"
        self._note(f"the backup starts with {spool}")
        with patch("comity.cli.backup._serve", serve):
            self.cluster.wait_until("the backup starts", has_started)

    def _step_backup(self):
        if self.backup:
            self.backup.step()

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
        self._judge(BACKUP, kind, cluster.written_bytes - self._backed_up_bytes, was_copied)
        if was_copied:
            self._flushed_data = None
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
        done = comity("restore", self.target, "--data", self.home / "restored", "--unencrypted")
        assert done.returncode == 0, done.stderr
        NodeProcess(cluster.network, ServerConfig(data=str(self.home / "restored/node-1"), reserve_bytes=0))
        self._compare("the restored cluster", cluster.read_all(), cluster.data)
