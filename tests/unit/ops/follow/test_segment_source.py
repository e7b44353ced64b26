"""A mirror that knows only the reported changes stays equal to an in-memory cluster's recovery points."""

from contextlib import closing

import pytest
from msgspec.structs import replace
from tests.support.backup_setup import start_backup
from tests.support.memory_cluster import Cluster

from comity.backup.archive import Archive
from comity.backup.capture import BackupCapture
from comity.backup.errors import TargetError
from comity.backup.format import Packer
from comity.backup.housekeeping import Housekeeper
from comity.keyspaces import databases
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.messages.backup import SESSION_ID_SETTING, Progress
from comity.ops.follow.segments.from_nodes import NodesOrigin
from comity.ops.follow.segments.from_target import TargetOrigin
from comity.ops.follow.segments.source import SegmentSource
from comity.ops.follow.source import Changes, SourceLostKeysError, WritesNotBlockedError
from comity.store.state.probe_keys import make_probe_key


class Mirror:
    """Plays the follower, and the receiving thread of its source."""

    def __init__(self, backup, origin, directory):
        self.backup, self.data = backup, {}
        self.source = SegmentSource(origin, lambda: None, directory, self._receive_by_hand)

    def _receive_by_hand(self, receive, inbox):
        self.receive = receive
        return self

    def wake(self):
        pass

    def stop(self, wait_s=None):
        pass

    def apply(self) -> Changes:
        source, changes = self.source, self.source.advance(0)
        whole = (
            {*source.databases(), *(each for each, _ in self.data)}
            if changes.everything
            else changes.databases
        )
        self.data = {name: value for name, value in self.data.items() if name[0] not in whole}
        for database in whole:
            self.data |= {(database, key): stored.cell[0] for key, stored in source.keys(database)}
        for name in changes.keys:
            self.data.pop(name, None)
            if stored := source.find(*name):
                self.data[name] = stored.cell[0]
        return changes

    def catch_up(self) -> Changes:
        """Follow to a new recovery point, and compare the data with a restore."""
        # After a slow load, points from before the last writes may still be waiting to be applied.
        before_ms = max(self.source.position().as_of_ms, self.backup.wall_ms())
        expected = restored(self.backup)
        for _ in range(100):
            self.backup.cluster.run(110)
            self.receive()
            changes = self.apply()
            position = self.source.position()
            if position.as_of_ms > before_ms and not position.is_loading:
                assert self.data == expected
                return changes
        raise AssertionError(self.source.position())


def restored(backup):
    image = backup.image(backup.moment())
    return {
        (databases.database_of(image.catalogue, name), key): cell[0]
        for name in image.shard_maps
        for _, key, cell in image.cells(name)
    }


def mirror_of(kind, directory, **settings):
    backup = start_backup(**settings)
    nodes = backup.other_reader()
    origin = (
        NodesOrigin(nodes, ["1"]) if kind == "nodes" else TargetOrigin(Archive(backup.shelf), backup.wall_ms)
    )
    return Mirror(backup, origin, directory)


@pytest.fixture
def mirror(request, tmp_path):
    mirror = mirror_of(getattr(request, "param", "target"), tmp_path)
    yield mirror
    mirror.source.close()
    assert not list(tmp_path.iterdir())


both_origins = pytest.mark.parametrize("mirror", ["nodes", "target"], indirect=True)


@pytest.mark.slow
@both_origins
def test_only_written_keys_are_reported_until_a_database_is_flushed_or_swapped(mirror):
    do = mirror.backup.do
    do("MSET", "a", 1, "b", 2, "c", 3, "d", 4)
    do("MOVE", "c", 1)
    assert mirror.catch_up().everything
    do("SET", "a", 5, "EX", 1000)
    do("DEL", "b")
    do("SET", make_probe_key(b"probe"), 1)
    do("FUNCTION", "LOAD", code := b"#!lua name=l\nredis.register_function('f',function() end)")
    assert mirror.catch_up() == Changes({(0, b"a"), (0, b"b")})
    assert mirror.source.libraries() == {b"l": code}
    do("SWAPDB", 0, 1)
    assert mirror.catch_up().databases == {0, 1}
    do("SET", "e", 6)
    assert mirror.catch_up() == Changes({(0, b"e")})
    do("FLUSHDB")
    assert mirror.catch_up().databases == {0}
    assert mirror.data == {(1, b"a"): b"5", (1, b"d"): b"4"}


@pytest.mark.slow
@both_origins
def test_keys_follow_their_owner_through_migrations_and_drops(mirror):
    do, cluster = mirror.backup.do, mirror.backup.cluster
    do("MSET", *(word for n in range(8) for word in (f"k:{n}", n, f"other{n}", n)))
    mirror.catch_up()
    for number, change in enumerate([("CREATE", "k"), ("ALTER", "k", "PARTITION", "hash", "SHARDS", 2)]):
        do("DEL", f"k:{number}")
        do("KEYSPACE", *change)
        cluster.run(1000)
        mirror.catch_up()
    assert len(mirror.data) == 14
    do("MSET", "k:2", "x", "k:4", "y")
    assert mirror.catch_up().keys == {(0, b"k:2"), (0, b"k:4")}
    do("KEYSPACE", "DROP", "k", "DELETE")
    cluster.run(1000)
    mirror.catch_up()
    assert len(mirror.data) == 8


@pytest.mark.slow
def test_new_scan_of_a_leaderless_keyspace_finds_a_deletion_that_was_missed(mirror):
    backup = mirror.backup
    backup.do("KEYSPACE", "CREATE", "k", "REPLICATION", "quorum")
    backup.cluster.run(500)
    for key in ("k:a", "k:b", "k:c"):
        backup.do("SET", key, 1)
    mirror.catch_up()
    backup.do("DEL", "k:a")
    assert mirror.catch_up() == Changes({(0, b"k:a")})
    backup.do("DEL", "k:b")
    backup.cluster.run(100)
    for host in backup.cluster.hosts.values():
        for replica in host.router.replicas.values():
            if replica.keyed:
                replica.machine.take_keys_since_backup()
    backup.taker.request_snapshots()
    mirror.catch_up()
    assert (0, b"k:b") in mirror.data
    backup.moment()
    mirror.catch_up()
    assert mirror.data == {(0, b"k:c"): b"1"}


@pytest.mark.slow
def test_standby_continues_through_snapshots_compaction_expiry_and_a_new_run(mirror):
    backup = mirror.backup
    backup.do("MSET", "a", 1, "b", 2, "c", 3)
    mirror.catch_up()
    for number in range(3):
        backup.do("SET", "a", number)
        backup.moment()
    Housekeeper(backup.archive, "z", 1, print).compact()
    assert {name.kind for name in backup.archive.list_objects()[0]} <= {"data"}
    mirror.receive()
    assert mirror.apply() == Changes({(0, b"a")})
    backup.do("DEL", "b")
    backup.moment()
    backup.taker.request_snapshots()
    for _ in range(4):
        backup.moment()
    Housekeeper(backup.archive, "run", 1, print).expire(backup.wall_ms())
    assert min(backup.archive.list_packs()).number > 6
    assert not mirror.catch_up().everything
    backup.do("DEL", "c")
    backup.do("CONFIG", "SET", SESSION_ID_SETTING, "second")
    backup.taker = BackupCapture(backup, ["1"], Packer("second", backup._write), Progress)
    assert mirror.catch_up().everything
    assert mirror.data == {(0, b"a"): b"2"}


@pytest.mark.slow
def test_standby_does_not_return_to_an_earlier_run_when_the_latest_is_lost(mirror):
    backup = mirror.backup
    backup.do("SET", "a", 1)
    mirror.catch_up()
    backup.do("SET", "a", 2)
    backup.do("CONFIG", "SET", SESSION_ID_SETTING, "second")
    backup.taker = BackupCapture(backup, ["1"], Packer("second", backup._write), Progress)
    mirror.catch_up()
    backup.archive.delete([name for name in backup.archive.list_packs() if name.run == "second"])
    for _ in range(5):
        mirror.receive()
        mirror.apply()
    assert mirror.data == {(0, b"a"): b"2"}


@pytest.mark.slow
@pytest.mark.parametrize("is_lost", [False, True])
def test_standby_loads_a_continued_run_again_only_if_it_has_a_superseded_segment(mirror, is_lost):
    backup = mirror.backup
    last = backup.moment()
    backup.do("SET", "a", 1)
    mirror.catch_up()
    later = [name for name in backup.archive.list_packs() if name > last]
    if is_lost:
        backup.archive.delete(later)
    else:
        last = later[-1]
    backup.do("SET", "b", 2)
    packer = Packer("run", backup._write)
    packer.resume(last, last.first, backup.wall_ms())
    backup.taker = BackupCapture(backup, ["1"], packer, Progress)
    backup.taker.resume(backup.archive.read_pack(last).moment.groups)
    assert mirror.catch_up().everything == is_lost


@pytest.mark.slow
def test_standby_stays_at_its_point_while_later_ones_are_partial_or_unreadable(mirror, monkeypatch):
    backup = mirror.backup
    backup.do("KEYSPACE", "CREATE", "lone", "REPLICAS", 1, "NODES", 3)
    mirror.catch_up()
    before = mirror.source.position().as_of_ms
    backup.cluster.kill(3)
    backup.cluster.run(3100)
    backup.do("SET", "a", 1)
    backup.once()
    assert max(backup.archive.list_packs()).kind == "partial"
    mirror.receive()
    assert mirror.apply() == Changes()
    backup.cluster.start(3)
    last, get = str(backup.moment()), backup.shelf.get

    def get_all_but_last(name):
        if name == last:
            raise TargetError("outage")
        return get(name)

    with monkeypatch.context() as patch:
        patch.setattr(backup.shelf, "get", get_all_but_last)
        mirror.receive()
    assert mirror.apply() == Changes()
    assert mirror.source.find(0, b"a") is None
    assert (mirror.source.position().as_of_ms, mirror.source.position().problem) == (before, "outage")
    mirror.catch_up()
    assert mirror.data == {(0, b"a"): b"1"}


@pytest.mark.slow
def test_promotion_reports_the_writes_of_a_transaction_that_was_in_doubt(mirror):
    backup, cluster = mirror.backup, mirror.backup.cluster
    for name in "xy":
        backup.do("KEYSPACE", "CREATE", name)
    cluster.run(500)
    mirror.catch_up()
    for number in range(40):
        cluster.run(110)
        cluster.send(1, cluster.connect(1), ("MSET", "x:a", number, "y:a", number))
        cluster.run(number % 4)
        backup.taker.capture()
        mirror.receive()
        mirror.apply()
        if (expected := backup.image(max(backup.archive.list_packs()))).resolved_transactions:
            values = [cell[0] for name in "xy" for _, _, cell in expected.cells(name)]
            if values == [b"%d" % number] * 2:
                break
    else:
        pytest.fail("no recovery point had a transaction in doubt")
    assert list(mirror.data.values()) != values
    mirror.source.stop_at_last_point()
    assert not mirror.source.confirm_end()
    mirror.apply()
    assert mirror.source.confirm_end()
    assert list(mirror.data.values()) == values


@pytest.mark.slow
@both_origins
def test_end_needs_a_point_after_the_mark_and_without_a_block_one_more_without_writes(mirror):
    source = mirror.source
    mirror.catch_up()
    for blocks in (True, False):
        mirror.backup.do("COMITY.WRITES", "BLOCK" if blocks else "LIFT")
        if blocks:
            source.block_writes()
        source.mark_end()
        assert not source.confirm_end()
        mirror.catch_up()
        assert source.confirm_end() == blocks
    mirror.catch_up()
    assert source.confirm_end()
    mirror.backup.do("SET", "late", 1)
    mirror.catch_up()
    with pytest.raises(WritesNotBlockedError, match="still writing"):
        source.confirm_end()


def test_block_that_is_lifted_before_the_last_point_fails_the_end(mirror):
    mirror.backup.do("COMITY.WRITES", "BLOCK")
    mirror.source.block_writes()
    mirror.source.mark_end()
    mirror.backup.do("COMITY.WRITES", "LIFT")
    mirror.catch_up()
    with pytest.raises(WritesNotBlockedError, match="lost its write block"):
        mirror.source.confirm_end()


def test_external_keyspace_is_named_and_its_keys_are_unknown(mirror):
    mirror.backup.do("KEYSPACE", "CREATE", "far", "REPLICATION", "engine", "URL", "simulated://engine")
    mirror.backup.cluster.run(500)
    mirror.catch_up()
    assert list(mirror.source.external_keyspaces()) == ["far"]
    names = (0, b"far:k"), (0, b"near:k"), (1, b"far:k")
    assert [mirror.source.is_external(*name) for name in names] == [True, False, False]


@pytest.mark.slow
def test_group_starts_over_from_a_snapshot_after_its_log_buffer_overflows(tmp_path, monkeypatch):
    monkeypatch.setattr("comity.node.commands.backup.fetch.oldest_index", lambda group: group.machine.applied)
    mirror = mirror_of("nodes", tmp_path, bounds=NodeLimits(backup_bytes=4000, snapshot_chunk_bytes=300))
    with closing(mirror.source):
        mirror.backup.do("MSET", "deleted", 1, "kept", 1)
        mirror.catch_up()
        mirror.backup.do("DEL", "deleted")
        for number in range(12):
            mirror.backup.do("SET", number, b"x" * 500)
        assert (0, b"kept") in mirror.catch_up().keys
        mirror.backup.do("SET", "later", 1)
        assert mirror.catch_up() == Changes({(0, b"later")})


@pytest.mark.slow
def test_source_continues_after_a_restart_but_not_with_another_cluster(tmp_path, monkeypatch):
    def name_directories(prefix):
        monkeypatch.setattr(
            Cluster, "configured", lambda _, each: replace(each, directory=f"{prefix}{each.node}")
        )

    name_directories("first")
    mirror = mirror_of("nodes", tmp_path)
    with closing(mirror.source):
        cluster = mirror.backup.cluster
        mirror.backup.do("SET", "a", 1)
        mirror.catch_up()
        for node in list(cluster.hosts):
            cluster.kill(node)
            cluster.start(node)
        cluster.elect()
        mirror.catch_up()
        name_directories("second")
        other = start_backup()
        other.cluster.run(1000)
        mirror.source._origin._nodes.cluster = other.cluster
        with pytest.raises(SourceLostKeysError, match="another cluster"):
            mirror.receive()
        assert (mirror.apply(), mirror.data) == (Changes(), {(0, b"a"): b"1"})
