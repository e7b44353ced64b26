"""A restarted backup continues the stored run, but never across a gap, a lost object or another history."""

import itertools
import random
import tracemalloc
from copy import deepcopy
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from tests.support.alone import alone
from tests.support.backed_up_events import KEYS, before, contents, fill
from tests.support.backup_cluster import BackupHarness, image_contents
from tests.support.backup_timeline import DEFAULT_PLAN
from tests.support.memory_client import OK, Client, started
from tests.support.recording_cluster import RecordingCluster

from comity.backup import before_event, capture, housekeeping, resume
from comity.backup.archive import Archive
from comity.backup.errors import DamageError, OutageError
from comity.backup.format import DATA, WHOLE
from comity.backup.log_copy import LogCopy
from comity.backup.point_order import newest_recovery_point
from comity.backup.service import Service
from comity.backup.spool import Spool
from comity.node.commands.backup import fetch as backup_fetch
from comity.node.runtime.messages.backup import SESSION_ID_SETTING, Fetch, Progress, ReadSnapshot
from comity.replica import NEVER

pytestmark = pytest.mark.slow
KEY = bytes(range(32))
PLAN = DEFAULT_PLAN._replace(rate=1 << 40)


class Site:
    """A cluster whose backup has a first recovery point. Each host has a spool of its own."""

    def __init__(self, path, nodes=1, modes=(), **options):
        self.cluster = started(nodes, RecordingCluster, **options)
        self.backup, self.path = BackupHarness(self.cluster, KEY), path
        self.objects, self.prefixes = self.backup.shelf.objects, ("plain", *modes)
        self.data, self.points, self.starts = {}, {}, 0
        for mode in modes:
            self.backup.do("KEYSPACE", "CREATE", mode, "REPLICATION", mode, "SHARDS", 2)
        self.write()
        self.start()
        self.point()
        self.backup.asked.clear()

    def start(self, host="a", cluster="cluster", earlier=None):
        self.starts += 1
        backup, session = self.backup, f"run{self.starts:02}"
        backup.do("CONFIG", "SET", SESSION_ID_SETTING, session)
        self.cluster.run(100)
        archive = Archive(backup.shelf, KEY)
        archive.reserve_for_cluster(cluster)
        self.spool = Spool(archive, self.path / host, 1 << 20)
        self.spool._unlock()
        seeds = list(map(str, self.cluster.hosts))
        self.service = Service(backup, seeds, session, self.spool, PLAN, str, print, earlier)
        self.service.resume()
        backup.taker = self.service.capture

    def write(self, text=b"x"):
        for prefix in self.prefixes:
            key = b"%s:%d" % (prefix.encode(), len(self.data) % 5)
            self.data[key] = self.data.get(key, b"") + text
            self.backup.do("APPEND", key, text)

    def capture(self):
        assert any(self.backup.once() for _ in range(60)), self.backup.taker.last_error

    def point(self):
        """Store a recovery point, and check that it has the cluster's data."""
        self.capture()
        assert self.spool.upload_queued()
        name = newest_recovery_point(self.backup.archive.list_packs(), NEVER, WHOLE)
        assert image_contents(self.backup.image(name)) == self.data
        self.points[name] = dict(self.data)
        return name

    def restart_nodes(self, meanwhile=lambda: None):
        nodes = list(self.cluster.hosts)
        for node in nodes:
            self.cluster.hosts[node].jobs.sync()
        self.cluster.run(50)
        for node in nodes:
            self.cluster.kill(node)
        meanwhile()
        for node in nodes:
            self.cluster.start(node)
        self.cluster.run(2000)

    @property
    def copied(self):
        """The groups of which a snapshot was read after the first recovery point."""
        return {each.group for _, each in self.backup.asked if isinstance(each, ReadSnapshot)}


@pytest.mark.parametrize(
    ("seed", "nodes", "modes"), [(1, 1, ()), (3, 1, ()), (2, 3, ("raft", "chain", "primary-backup"))]
)
def test_random_restarts_copy_nothing_again_and_keep_every_point(tmp_path, monkeypatch, seed, nodes, modes):
    monkeypatch.setattr(housekeeping, "BUNDLE_SEGMENTS", 3)
    site, draw = Site(tmp_path, nodes, modes), random.Random(seed)
    for _ in range(5):  # A log that is still empty has no position to continue from.
        site.write()
    site.point()
    for ending in draw.sample(["stop", "kill", "late upload", "torn spool", "nodes"], 5):
        old = site.spool
        site.service.packer._max_bytes = draw.choice((1, 1000))
        for _ in range(draw.randint(1, 3)):
            site.write()
            site.capture()
        if ending == "stop":
            old.upload_queued()
        elif ending == "torn spool":
            (old.path / str(old.queued[-1])).write_bytes(b"torn")
        site.write()
        if ending == "nodes":
            site.restart_nodes()
        else:
            site.start(f"new{site.starts}" if ending == "late upload" else draw.choice("ab"))
        site.point()
        if ending == "late upload":
            old.upload_queued()
        if draw.random() < 0.5:
            housekeeping.Housekeeper(site.spool.archive, "run01", 10**6, print).compact()
        site.service.check_target()
        assert not site.service.progress().recent_loss
    assert not site.copied
    site.backup.archive.verify_packs(list(site.backup.archive.list_packs()), lambda *_: None)
    assert {name: image_contents(site.backup.image(name)) for name in site.points} == site.points


def restart_after_a_gap(path, monkeypatch):
    site = Site(path)
    site.write()
    monkeypatch.setattr(backup_fetch, "oldest_index", lambda group: group.machine.applied)
    site.start()
    site.point()


def test_log_that_no_longer_reaches_the_position_is_copied_again(tmp_path, monkeypatch):
    restart_after_a_gap(tmp_path, monkeypatch)


def test_idle_log_is_copied_again_if_the_only_replica_that_may_confirm_it_is_silent(tmp_path, monkeypatch):
    site = Site(tmp_path, 3, ("raft",))
    for _ in range(5):
        site.write()
    groups = site.backup.archive.read_pack(site.point()).moment.groups
    monkeypatch.setattr(backup_fetch, "oldest_index", lambda group: group.machine.applied)
    site.backup.ignore(monkeypatch, lambda address, request: address == "3" and isinstance(request, Fetch))
    site.start()
    site.point()
    assert site.copied == groups.keys()


def test_mutant_that_resumes_across_a_gap_is_caught(tmp_path, monkeypatch):
    restart = LogCopy._restart_from_snapshot

    def skip_the_gap(log):
        if log.packer.resumed_ms:
            log.position = log._highest_applied
        else:
            restart(log)

    monkeypatch.setattr(LogCopy, "_restart_from_snapshot", skip_the_gap)
    with pytest.raises(DamageError):
        restart_after_a_gap(tmp_path, monkeypatch)


@pytest.mark.parametrize("harm", ["deleted", "truncated", "flipped", "refuted", "other cluster"])
def test_doubtful_run_is_not_continued(tmp_path, monkeypatch, harm):
    site = Site(tmp_path)
    name = str(*site.points)
    site.write()
    site.point()
    if harm == "flipped":
        site.objects[name] = site.objects[name][::-1]
    else:
        monkeypatch.setattr(resume, "MAX_REREAD_BYTES", 0)
    if harm == "truncated":
        site.objects[name] = site.objects[name][:-1]
    elif harm in ("deleted", "other cluster"):
        del site.objects[name if harm == "deleted" else "label"]
    earlier = Progress(refuted="keys differ") if harm == "refuted" else None
    site.start("b", harm if harm == "other cluster" else "cluster", earlier)
    assert site.point().run == "run02"


def test_loss_of_an_inherited_object_is_healed(tmp_path):
    site = Site(tmp_path)
    (first,) = site.points
    site.start()
    site.point()
    del site.objects[str(first)]
    site.service.check_target()
    assert site.service.progress().damage
    site.service.request_due_snapshots()
    site.capture()
    assert site.point().first > first.number


def with_another_history(path, writes, nodes=1, then=lambda site: None):
    """Back up three writes, put older directories back, and make other writes."""
    site, saved = Site(path, nodes), {}
    data, cluster = dict(site.data), site.cluster
    site.restart_nodes(
        lambda: saved.update(
            segments=deepcopy(cluster.segments),
            engines={node: deepcopy(engine) for node, engine in cluster.engines.items()},
        )
    )
    for _ in range(3):
        site.write(b"lost")
    then(site)
    site.point()
    site.restart_nodes(lambda: vars(cluster).update(saved))
    site.data = data
    for _ in range(writes):
        site.write()
    then(site)
    site.start()
    return site


@pytest.mark.parametrize("writes", [1, 3, 5])
def test_node_that_starts_from_an_old_directory_is_copied_again(tmp_path, writes):
    with_another_history(tmp_path, writes).point()


def test_other_history_is_noticed_if_only_the_leader_has_the_entry(tmp_path, monkeypatch):
    site, oldest = with_another_history(tmp_path, 5, nodes=3), backup_fetch.oldest_index
    monkeypatch.setattr(
        backup_fetch,
        "oldest_index",
        lambda group: oldest(group) if group.leader == group.context.node else group.machine.applied,
    )
    site.point()


def test_other_history_is_noticed_if_no_replica_has_the_entry(tmp_path, monkeypatch):
    site = with_another_history(tmp_path, 5)
    stored = site.backup.archive.read_pack(max(site.points)).moment.groups
    monkeypatch.setattr(backup_fetch, "oldest_index", lambda group: stored[group.number].position[1])
    site.point()


def test_other_history_is_noticed_if_both_end_with_the_same_election(tmp_path):
    with_another_history(tmp_path, 3, then=Site.restart_nodes).point()


def with_entropy(site):
    """Let the nodes draw other incarnations in each further life, as servers do."""
    lives, configured = itertools.count(), site.cluster.configured
    site.cluster.configured = lambda config: replace(configured(config), entropy=b"%d" % next(lives))
    return site


@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup"])
def test_running_backup_notices_old_directories_although_one_node_has_kept_running(tmp_path, mode):
    site = with_entropy(Site(tmp_path, nodes=3))
    cluster, saved = site.cluster, {}
    site.backup.do("KEYSPACE", "CREATE", "k", "REPLICATION", mode, "REPLICAS", 1)
    site.prefixes = ("k",)
    site.write()
    site.point()
    number = cluster.hosts[1].metadata_group.catalogue.shard_maps()["k"].groups[0]
    (node,) = [node for node, host in cluster.hosts.items() if number in host.router.replicas]
    data = dict(site.data)
    site.backup.asked.clear()

    def restart(meanwhile):
        cluster.hosts[node].jobs.sync()
        cluster.run(50)
        cluster.kill(node)
        meanwhile()
        cluster.start(node)
        cluster.run(3000)

    restart(
        lambda: saved.update(
            segments=deepcopy(cluster.segments[node]), engine=deepcopy(cluster.engines[node])
        )
    )
    for _ in range(3):
        site.write(b"lost")
    site.point()
    assert not site.copied
    restart(
        lambda: (
            cluster.segments.update({node: saved["segments"]}),
            cluster.engines.update({node: saved["engine"]}),
        )
    )
    site.data = data
    for _ in range(9):
        site.write()
    site.point()


def test_running_backup_forgets_a_keyspace_of_the_abandoned_history(tmp_path):
    site, saved = with_entropy(Site(tmp_path)), {}
    cluster = site.cluster
    site.restart_nodes(
        lambda: saved.update(segments=deepcopy(cluster.segments), engines=deepcopy(cluster.engines))
    )
    site.backup.do("KEYSPACE", "CREATE", "abandoned")
    site.point()
    site.restart_nodes(lambda: vars(cluster).update(saved))
    site.write()
    site.point()


def test_log_that_ends_with_elections_is_continued(tmp_path):
    site = Site(tmp_path)
    for _ in range(2):
        site.restart_nodes()
        site.point()
    site.start()
    site.point()
    assert not site.copied


def test_undo_does_not_join_two_histories(tmp_path):
    site = with_another_history(tmp_path, 2)
    assert not site.backup.once()
    site.write()
    expected = {key.decode(): value.decode() for key, value in site.data.items()}
    site.backup.do("FLUSHALL")
    site.data = {}
    site.point()
    assert contents(before(site.backup), "default") == expected


@alone
def test_undo_does_not_hold_the_entries_of_an_absence_in_memory(tmp_path, monkeypatch):
    monkeypatch.setattr("comity.node.commands.backup.session.MAX_REPLY_BYTES", 1)
    site, value = Site(tmp_path), "v" * 20_000
    for _ in range(100):
        site.backup.do("SET", "plain:0", value)
    site.backup.do("FLUSHALL")
    site.data = {}
    site.start()
    site.service.packer._max_bytes = 1
    site.point()
    tracemalloc.start()
    try:
        found = before(site.backup)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert (found.incomplete_groups, contents(found, "default")) == (set(), {"plain:0": value})
    assert peak_bytes < 75 * len(value)


@pytest.mark.parametrize("has_chunks", [True, False])
def test_interrupted_copy_of_another_history_is_not_joined_to_the_old_one(tmp_path, has_chunks):
    site = with_another_history(tmp_path, 2)  # With the backup's start, both logs are equally long.
    site.service.packer._max_bytes = 1
    if not has_chunks:
        site.backup.taker.transfer.is_blocked = lambda: True
    assert not site.backup.once()
    site.write()
    assert site.backup.once() == has_chunks
    site.spool.discard([name for name in site.spool.queued if name.kind != DATA])
    site.start()
    site.point()


@pytest.mark.parametrize("writes", [0, 5])
def test_shard_that_lost_entries_with_its_primary_is_copied_again(tmp_path, writes):
    site = Site(tmp_path, 3)
    assert (
        Client(site.cluster)(
            "KEYSPACE CREATE fast REPLICATION primary-backup OPTION mode async REPLICAS 2 NODES 3,2"
        )
        == OK
    )
    site.prefixes = ("fast",)
    site.write()
    groups = site.backup.archive.read_pack(site.point()).moment.groups
    ((number, (primary,)),) = [(key, each.group.nodes) for key, each in groups.items() if each.group.nodes]
    data = dict(site.data)
    site.cluster.cut |= {(2, 3), (3, 2)}
    site.write(b"lost")
    site.point()
    site.cluster.kill(primary)
    site.cluster.run(5000)
    site.data = data
    for _ in range(writes):
        site.write()
    site.start()
    site.point()
    assert site.copied == {number}


def test_interrupted_catch_up_is_continued(tmp_path, monkeypatch):
    site = Site(tmp_path)
    site.write()
    site.start()
    site.write()
    site.service.packer._max_bytes = 1
    monkeypatch.setattr(capture, "CATCH_UP_STEP_BYTES", 1)
    monkeypatch.setattr("comity.node.commands.backup.session.MAX_REPLY_BYTES", 1)
    site.backup.taker.must_pause = lambda: len(site.spool.queued) > 1
    assert not site.backup.once()
    assert {name.kind for name in site.spool.queued} == {DATA}
    site.start()
    site.point()
    assert not site.copied


def test_flush_while_the_backup_is_down_is_undone_exactly(tmp_path):
    site = Site(tmp_path)
    client = Client(site.cluster)
    assert client("DEL plain:0") == 1
    site.cluster.run(4000)
    fill(client, "old", 0)
    assert client.pipeline("FLUSHALL", "SET later v") == [OK] * 2
    site.data = {b"later": b"v"}
    site.start("b")
    site.point()
    found = before(site.backup)
    assert (found.incomplete_groups, contents(found, "default")) == (set(), dict.fromkeys(KEYS, "old"))


def test_flush_after_a_reshard_that_the_backup_missed_is_undone_in_part(tmp_path):
    site = Site(tmp_path)
    site.backup.do("KEYSPACE", "ALTER", "default", "SHARDS", 2)
    site.cluster.run(4000)
    site.backup.do("FLUSHALL")
    site.data = {}
    site.start()
    site.point()
    found = before(site.backup)
    assert contents(found, "default") == {"plain:0": "x"}
    assert found.incomplete_groups >= set(found.image.shard_maps["default"].groups)


def test_undo_uses_a_shards_log_after_a_long_absence_although_the_metadata_has_a_gap(tmp_path, monkeypatch):
    site, oldest = Site(tmp_path), backup_fetch.oldest_index
    site.backup.do("KEYSPACE", "ALTER", "default", "SHARDS", 2)
    site.cluster.run(4000)
    site.point()
    monkeypatch.setattr(before_event, "SEARCH_MS", 500)
    monkeypatch.setattr(
        backup_fetch, "oldest_index", lambda group: oldest(group) if group.number else group.machine.applied
    )
    site.cluster.run(4000)
    site.write()
    site.backup.do("FLUSHALL")
    site.cluster.run(1000)
    site.data = {}
    site.start()
    site.point()
    assert contents(before(site.backup), "default") == {"plain:0": "x", "plain:1": "x"}


def with_late_uploads(path):
    """Return a site whose replaced process has yet to upload snapshots and points, and that one's spool."""
    site = Site(path)
    old = site.spool
    site.backup.taker.request_snapshots()
    for _ in range(4):
        site.write()
        site.capture()
    site.start("b")
    return site, old


@pytest.mark.parametrize("lost_requests", [0, 5])
def test_process_that_is_replaced_while_it_starts_supersedes_nothing(tmp_path, monkeypatch, lost_requests):
    site, spools = Site(tmp_path), []

    def overtaken(spool):
        found = resume.find_continuation(spool)
        monkeypatch.undo()
        site.start("b")
        site.write()
        spools.append(spool)
        site.point()
        request, losses = site.backup.request, [{}] * lost_requests
        monkeypatch.setattr(site.backup, "request", lambda *args: losses.pop() if losses else request(*args))
        return found

    monkeypatch.setattr("comity.backup.service.find_continuation", overtaken)
    site.start("a")
    assert spools[0].upload_queued()
    newest = newest_recovery_point(site.backup.archive.list_packs(), NEVER, WHOLE)
    assert image_contents(site.backup.image(newest)) == site.data


def test_outdated_spool_replaces_no_segment_that_a_later_process_has_built_on(tmp_path):
    site = Site(tmp_path)
    for host in "ba":
        site.write()
        site.capture()
        site.start(host)
    point = site.point()
    site.start("b")
    assert image_contents(site.backup.image(point)) == site.data
    assert site.point().run == point.run


@pytest.mark.parametrize("obstacle", ["failed test restore", "outage"])
def test_outdated_spool_replaces_no_segment_if_the_run_is_not_continued(tmp_path, monkeypatch, obstacle):
    site = Site(tmp_path)
    for host in "ba":
        site.write()
        site.capture()
        site.start(host)
    site.point()
    if obstacle == "outage":
        with monkeypatch.context() as patch:
            patch.setattr(Archive, "list_packs", Mock(side_effect=OutageError("no reply")))
            site.start("b")
            site.spool.upload_queued()
    else:
        site.start("b", earlier=Progress(refuted="keys differ"))
    assert site.point().run == "run04"
    assert {name: image_contents(site.backup.image(name)) for name in site.points} == site.points


@pytest.mark.ci_cases("baba", "bcba")
@pytest.mark.parametrize("hosts", ["baba", "bcab", "bcba", "bacb"])
def test_processes_that_die_before_their_first_upload_keep_every_listed_point(tmp_path, hosts):
    site = Site(tmp_path)
    for host in hosts:
        site.write()
        site.capture()
        site.start(host)
        names = [name for name in site.backup.archive.list_packs() if name.kind == WHOLE]
        points = {name: image_contents(site.backup.image(name)) for name in names}
        assert {name: points.get(name) for name in site.points} == site.points
        site.points = points
    assert site.point().run == "run01"


def test_retention_does_not_rely_on_a_late_recovery_point(tmp_path):
    site, old = with_late_uploads(tmp_path)
    assert site.spool.upload_queued()
    assert old.upload_queued()
    housekeeping.Housekeeper(site.spool.archive, "run01", 1, print).expire(site.cluster.wall_ms)
    site.point()


@pytest.mark.ci_cases("3")
@pytest.mark.parametrize("size", [2, 3, 5])
def test_compaction_leaves_late_uploads_alone(tmp_path, monkeypatch, size):
    monkeypatch.setattr(housekeeping, "BUNDLE_SEGMENTS", size)
    (site, old), reports = with_late_uploads(tmp_path), []
    housekeeper = housekeeping.Housekeeper(site.spool.archive, "run01", 10**6, reports.append)
    for step in range(6):
        site.write()
        site.point()
        if step == 3:
            assert old.upload_queued()
        housekeeper.compact()
    assert not reports


def test_late_upload_with_a_clock_that_is_ahead_is_never_mixed_into_a_restore(tmp_path, monkeypatch):
    site = Site(tmp_path)
    site.backup.do("KEYSPACE", "CREATE", "q", "REPLICATION", "quorum")
    site.point()
    old = site.spool
    site.backup.do("SET", "q:a", "v")
    site.capture()
    with monkeypatch.context() as patch:
        patch.setattr(site.backup, "wall_ms", lambda: site.cluster.wall_ms + 60_000)
        site.backup.do("SET", "q:b", "v")
        site.capture()
    late = old.queued[-1]
    site.start("b")
    assert site.spool.upload_queued()
    assert old.upload_queued()
    with pytest.raises(DamageError, match="another process"):
        site.backup.image(late)


def test_corrupt_segment_of_a_large_backup_is_replaced_after_a_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(resume, "MAX_REREAD_BYTES", 0)
    site = Site(tmp_path)
    name = str(*site.points)
    site.write()
    site.point()
    site.objects[name] = site.objects[name][::-1]
    site.start()
    site.service.check_inherited_segments()
    site.service.request_due_snapshots()
    site.capture()
    assert site.point().run == "run01"


def test_run_of_an_older_format_is_not_continued(tmp_path, monkeypatch):
    site = Site(tmp_path)
    site.write()
    archive = type(site.backup.archive)
    read_pack = archive.read_pack
    monkeypatch.setattr(archive, "read_pack", lambda *args: replace(read_pack(*args), format=12))
    site.start()
    assert site.point().run == "run02"


def test_reshard_while_the_backup_is_down_keeps_every_point(tmp_path):
    site = Site(tmp_path, modes=("raft",))
    for shards in (3, 1):
        site.write()
        site.backup.do("KEYSPACE", "ALTER", "raft", "SHARDS", shards)
        site.cluster.run(3000)
        site.write()
        site.start()
        assert site.point().run == "run01"
    assert {name: image_contents(site.backup.image(name)) for name in site.points} == site.points
