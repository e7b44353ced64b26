"""Generated lives of a backup in which its machine's clock and the cluster's step forward and back."""

from copy import deepcopy
from random import Random
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from tests.support.backed_up_events import backed_up, before, contents
from tests.support.backup_cluster import image_contents
from tests.support.memory_client import OK
from tests.unit.backup.service_site import Site, open_site

from comity.backup import housekeeping, point_ages, service
from comity.backup.archive import Archive, restorable_points
from comity.backup.capture import BackupCapture
from comity.backup.clock import ClusterClock
from comity.backup.errors import TargetError
from comity.backup.format import WHOLE
from comity.backup.inventory import take_inventory
from comity.backup.run_writer import RunWriter
from comity.node.runtime.messages.backup import Greeting, Progress
from comity.ops import backup_common
from comity.ops.backup_common import recovery_point_before
from comity.ops.deploy.restore.source import choose_time_ms
from comity.ops.follow.segments.from_target import TargetOrigin

pytestmark = pytest.mark.slow
KEEP_S = 20
STEPS_MS = (60_000, 1_800_000, 86_400_000, 400 * 86_400_000)
SEEDS = (3, 0, 1, 2)


class Life(Site):
    """Old nodes do not report their time, so the points have this machine's, as those of old releases do."""

    def __init__(self, path, seed):
        self.draw, self.has_old_nodes, self.host_error_ms = Random(seed), seed % 2 == 1, 0
        self.key = b"log"
        super().__init__(path)
        if self.has_old_nodes:  # The writes then leave the metadata log as it is.
            self.backup.do("KEYSPACE", "CREATE", "k")
            self.backup.cluster.run(500)
            self.key = b"k:log"
        self.began_ms = self.backup.wall_ms() - round(1000 * self.backup.now_s())
        self.uploads = {}
        """The true time of each complete recovery point."""
        self.standby, self.inbox = TargetOrigin(Archive(self.target)), Mock()

    @property
    def true_ms(self):
        return self.began_ms + round(1000 * self.backup.now_s())

    def reader(self):
        nodes = super().reader()
        decode = nodes._decode

        def as_sent(data, kind):
            reply = decode(data, kind)
            return replace(reply, wall_ms=0) if self.has_old_nodes and kind is Greeting else reply

        nodes.clock = ClusterClock(lambda: self.true_ms + self.host_error_ms, nodes.now_s)
        nodes._decode = as_sent
        return nodes

    def start(self, **options):
        super().start(keep_s=KEEP_S, snapshot_s=4, **options)
        add = self.spool.add

        def note(name, pack):
            if name.kind == WHOLE:
                self.uploads[name] = self.true_ms
            return add(name, pack)

        self.spool.add = note

    def write(self, count=1):
        for _ in range(count):
            self.data[self.key] = self.data.get(self.key, b"") + b"%d," % self.backup.cluster.now_ns
            self.backup.do("SET", self.key, self.data[self.key])

    def _next_error_ms(self, error_ms):
        return 0 if error_ms else self.draw.choice((-1, 1)) * self.draw.choice(STEPS_MS)

    def step_host(self):
        self.host_error_ms = self._next_error_ms(self.host_error_ms)

    def step_cluster(self):
        cluster = self.backup.cluster
        cluster.wall_ms = self.true_ms + self._next_error_ms(cluster.wall_ms - self.true_ms)

    def restart(self, meanwhile=lambda: None, refuted=""):
        self.stop(5)
        meanwhile()
        self.start(earlier=Progress(refuted=refuted))

    def _restart_node(self, meanwhile):
        cluster = self.backup.cluster
        cluster.hosts[1].jobs.sync()
        cluster.run(50)
        cluster.kill(1)
        meanwhile(cluster)
        cluster.start(1)
        cluster.run(1000)

    def roll_the_cluster_back(self):
        """Return to an older disk, whose log is shorter than the backup's, and begin a new run."""
        saved, data = {}, dict(self.data)
        self._restart_node(
            lambda at: saved.update(deepcopy({"segments": at.segments, "engines": at.engines}))
        )
        for number in range(40):  # The key may be outside the metadata log.
            self.backup.do("CONFIG", "SET", "slowlog-max-len", 100 + number)
        self.write()
        self.check()
        self.restart(lambda: self._restart_node(lambda at: vars(at).update(saved)), "keys differ")
        self.data = data

    def _move_used_clock(self, step_ms):
        if self.has_old_nodes:
            self.host_error_ms += step_ms
        else:
            self.backup.cluster.wall_ms += step_ms

    def step_while_idle(self):
        self.sleep(6)
        self._move_used_clock(self.draw.choice(STEPS_MS[:2]))
        self.sleep(3)

    def restart_ahead_and_correct(self):
        step_ms = self.draw.choice(STEPS_MS)
        self.restart(lambda: self._move_used_clock(step_ms))
        self.write()
        self.check()
        self._move_used_clock(-step_ms)

    def live(self):
        step_used = self.step_host if self.has_old_nodes else self.step_cluster
        episodes = [
            self.step_host,
            self.step_cluster,
            self.step_while_idle,
            lambda: self.restart(self.step_host),
            lambda: self.restart(step_used),
            self.restart_ahead_and_correct,
            step_used,
            self.roll_the_cluster_back,
        ]
        self.start()
        self.check()
        for episode in self.draw.sample(episodes, len(episodes)):
            episode()
            for _ in range(3):
                self.write()
                self.check()
            self.check_time()
            self.keep_house()
        self.host_error_ms, self.backup.cluster.wall_ms = 0, self.true_ms
        early = set(self.uploads)
        for _ in range(KEEP_S + 10):
            self.write()
            self.sleep(1.5)
            self.check_retention()
        self.check()
        assert early.isdisjoint(self.backup.archive.list_packs()), "old points do not expire"

    def check(self):
        """Wait for a point with all writes, and check that every reader takes it for the latest."""
        since_ms = self.true_ms + 200
        assert self.wait(lambda: self.uploads and self._is_uploaded(since_ms), 10), self.log
        archive, last = self.backup.archive, list(self.uploads)[-1]
        listing = archive.list_packs()
        assert recovery_point_before(listing, None) == last, "a restore takes an earlier point"
        assert image_contents(self.backup.image(last)) == self.data
        pinned_ms = choose_time_ms("", take_inventory(archive).spans, None)
        assert recovery_point_before(listing, pinned_ms) == last, "a deployment takes an earlier point"
        self.standby.receive(self.inbox)
        delivered = self.inbox.deliver.call_args.args[0]
        assert delivered._replace(run=last.run) == last, "the standby takes an earlier point"
        self.check_retention()

    def check_time(self):
        """Check that the latest point has the present time, and that this time selects it."""
        listing, last = self.backup.archive.list_packs(), list(self.uploads)[-1]
        clock_ms = self.true_ms + self.host_error_ms if self.has_old_nodes else self.backup.cluster.wall_ms
        assert abs(last.at_ms - clock_ms) < 3000, "the point has a wrong time"
        assert recovery_point_before(listing, clock_ms + 1) == last, "--at takes another point"

    def _is_uploaded(self, since_ms):
        if self.true_ms > since_ms + 1500:  # An idle cluster gets no new point.
            return bool(self.status().newest_ms) and not self.spool.queued and self.spool.newest_point
        return max(self.uploads.values()) > since_ms and not self.spool.queued

    def keep_house(self):
        """Make a pass now, because frequent restarts leave the process no time for its own."""
        keeper = housekeeping.Housekeeper(
            self.spool.archive, self.service.packer.run, KEEP_S, self.log.append
        )
        assert not keeper.run_once(self.service.nodes.wall_ms())
        self.check_retention()

    def check_retention(self):
        young = {name for name, at_ms in self.uploads.items() if at_ms > self.true_ms - 1000 * KEEP_S}
        lost = young - restorable_points(self.backup.archive.list_packs()) - set(self.spool.queued)
        assert not lost, "a point within the retention period is gone"


def live(path, seed):
    with open_site(path / str(seed), Life, seed=seed) as life:
        life.live()


@pytest.mark.ci_cases("2", "3")
@pytest.mark.parametrize("seed", SEEDS)
def test_restores_have_the_last_state_and_young_points_stay(tmp_path, seed):
    live(tmp_path, seed)


def test_new_run_of_a_rolled_back_cluster_is_the_latest_after_an_outage_at_its_start(tmp_path, monkeypatch):
    with open_site(tmp_path, Life, seed=0) as life:
        life.start()
        life.check()
        life.roll_the_cluster_back()
        life.check()
        life.stop(5)
        life.write()
        with monkeypatch.context() as patch:
            patch.setattr(life.target, "sizes", Mock(side_effect=TargetError("timed out")))
            life.start()
            life.sleep(3)
        assert "copying all data again: timed out" in life.log
        life.sleep(KEEP_S / 2)
        life.check()


def latest_by_time(names, at_ms, *kinds):
    fitting = [name for name in names if name.kind in kinds and name.at_ms <= at_ms]
    return max(fitting, key=lambda name: name.at_ms)


def own_times(names, _):
    return {name: name.at_ms for name in names}


MUTANTS = {
    "points ordered by time": (backup_common, "newest_recovery_point", latest_by_time),
    "runs ordered by time": (Archive, "position_of", lambda *_: None),
    "rolled-back log decides": (service, "next_position", lambda *_: 0),
    "next run has no position": (service, "RunWriter", lambda spool, _: RunWriter(spool)),
    "time of this machine": (ClusterClock, "follow", lambda *_: None),
    "run from the future goes on": (service.Service, "_leave_run_from_the_future", lambda _: None),
    "ages by the points' times": (housekeeping, "latest_times_ms", own_times),
    "jump counts as time": (point_ages, "DISTRUSTED_PAUSES", 0),
    "jump counts as idle time": (BackupCapture, "_note_clock_steps", lambda _: None),
}


@pytest.mark.parametrize("mutant", MUTANTS)
def test_mutant_is_caught(tmp_path, monkeypatch, mutant):
    monkeypatch.setattr(*MUTANTS[mutant])
    with pytest.raises(AssertionError, match=r"earlier point|wrong time|is gone|do not expire"):
        any(live(tmp_path, seed) for seed in SEEDS)


@pytest.mark.parametrize("step_ms", [-86_400_000, 86_400_000])
@pytest.mark.parametrize("is_corrected_first", [False, True])
def test_undo_finds_an_event_among_points_with_wrong_times(monkeypatch, step_ms, is_corrected_first):
    backup, client = backed_up("SET a 1")
    with monkeypatch.context() as patch:
        patch.setattr(backup, "wall_ms", lambda: backup.cluster.wall_ms + step_ms)
        backup.moment()
        if is_corrected_first:
            patch.undo()
        assert client.pipeline("SET a 2", "FLUSHALL") == [OK] * 2
        backup.moment()
    found = before(backup)
    assert (found.incomplete_groups, contents(found, "default")) == (set(), {"a": "2"})
