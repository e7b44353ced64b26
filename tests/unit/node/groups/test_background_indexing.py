"""Indexing that a log entry defers runs on a thread. Only its shard waits, and searches miss no write."""

from contextlib import suppress
from unittest.mock import Mock

import pytest
from tests.support.backup_cluster import BackupHarness, image_contents
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster
from tests.support.waiting import run_until

from comity.node.groups.log import background_indexing
from comity.node.groups.memory_budget import EMPTY_KEYSPACE_BYTES
from comity.node.runtime import timeout_extension
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.errors import NO_QUORUM
from comity.node.runtime.turn import LongTask
from comity.ops.export.rdb_file import RdbFile
from comity.ops.export.snapshot import take_snapshot
from comity.store.machine import deferred_indexing, indexer
from comity.store.rdb.flavors import Flavor
from comity.store.search import upkeep
from comity.units import SECOND_NS

TEXT = " ".join(f"games{number}" for number in range(30))
COUNT = "FT.SEARCH a games7 LIMIT 0 0"


class ThreadedCluster(Cluster):
    """Its long tasks run only in `finish_tasks`."""

    def __init__(self, *args, **options):
        self.tasks, self.is_on_thread = [], False
        super().__init__(*args, **options)

    def turned(self, node, turn):
        self.tasks += [(self.hosts[node], *task) for task in turn.tasks if isinstance(task[1], LongTask)]
        turn.tasks = [task for task in turn.tasks if not isinstance(task[1], LongTask)]

    def finish_tasks(self, after_ms=2, except_on=0):
        self.run(after_ms)
        tasks = [task for task in self.tasks if task[0].context.node != except_on]
        self.tasks = [task for task in self.tasks if task[0].context.node == except_on]
        for host, number, work in tasks:
            if self.hosts.get(host.context.node) is host:
                self.is_on_thread = True
                work()
                self.is_on_thread = False
                host.on_task_done(number)
                self.turn(host.context.node)

    def machines(self):
        return [host.default.machine for host in self.hosts.values()]

    def settle(self):
        self.run(50)
        run_until(
            self.finish_tasks, lambda: not any(each.is_indexing for each in self.machines()), "indexing"
        )
        self.run(50)
        assert len({each.digest() for each in self.machines()}) == 1


@pytest.fixture
def cluster(monkeypatch):
    """Three nodes that fail if they stem a word on their event loop."""
    monkeypatch.setattr(indexer, "INLINE_VISITS", 100)
    monkeypatch.setattr(deferred_indexing, "DEFERRED_STEP_VISITS", 1)
    cluster, stem = started(3, ThreadedCluster), upkeep.stem_of

    def stem_on_thread(*args):
        assert cluster.is_on_thread
        return stem(*args)

    monkeypatch.setattr(upkeep, "stem_of", stem_on_thread)
    return cluster


def create(client, names):
    for name in names:
        client.send(f"FT.CREATE {name} PREFIX 1 doc: LANGUAGE english SCHEMA t TEXT")
        assert replies_of(client) == [OK]
    client.cluster.settle()


def write(number):
    return ["HSET", f"doc:{number}", "t", TEXT]


def replies_of(client):
    found = []

    def has_arrived():
        found.extend(client.receive(within_ms=2))
        return found

    run_until(client.cluster.finish_tasks, has_arrived, "the reply")
    return found


@pytest.mark.slow
@pytest.mark.soak_combinations
@pytest.mark.parametrize("node", [1, 2])
@pytest.mark.parametrize("level", ["linearizable", "eventual"])
def test_only_searches_wait_for_a_large_document(cluster, node, level):
    client, searcher = Client(cluster, node), Client(cluster, node)
    assert client("KEYSPACE CREATE other") == searcher(f"COMITY.CONSISTENCY {level}") == OK
    create(client, "ab")
    assert client(write(1)) == 1
    assert searcher.pipeline(COUNT, within_ms=100) == []
    assert client.pipeline("SET other:k 1", "GET other:k", "HLEN doc:1") == [OK, b"1", 1]
    assert replies_of(searcher) == [[1]]


@pytest.mark.slow
@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("node", [1, 2])
def test_indexing_in_the_metadata_group_does_not_hold_up_the_leases_of_other_shards(cluster, node):
    client, bystander = Client(cluster), Client(cluster, node)
    assert client.pipeline("KEYSPACE CREATE other", "ACL SETUSER app on >pw ~* +@all") == [OK, OK]
    assert client("FT.CREATE other PREFIX 1 other: SCHEMA n NUMERIC") == bystander("AUTH app pw") == OK
    create(client, "a")
    assert client(write(1)) == 1
    assert client.pipeline(write(2), within_ms=3000) == []
    assert bystander.pipeline("HSET other:k n 1", "FT.SEARCH other * LIMIT 0 0", within_ms=100) == [1, [1]]
    assert replies_of(client) == [1]


@pytest.mark.slow
def test_a_stream_of_large_writes_does_not_starve_a_search(cluster):
    writer, searcher = Client(cluster, 1), Client(cluster, 2)
    create(writer, "a")
    assert writer(write(0)) == 1
    assert writer.pipeline(write(1), within_ms=20) == searcher.pipeline(COUNT, within_ms=20) == []
    for number in range(2, 6):
        Client(cluster).send(write(number))
        cluster.finish_tasks(20)
    assert all(each.indexes_lag for each in cluster.machines())
    assert searcher.receive(within_ms=20)[0][0] >= 1


@pytest.mark.slow
def test_writes_wait_outside_the_log_and_do_not_time_out_while_indexing_is_overdue(cluster):
    client, writers = Client(cluster), [Client(cluster, node) for node in cluster.hosts]
    create(client, "abcdefgh")
    assert client(write(1)) == 1
    run_until(
        cluster.finish_tasks, lambda: all(each.indexes_are_overdue for each in cluster.machines()), "a step"
    )
    for writer in writers:
        writer.send("INCR counter")
    client.send(COUNT)
    step_ms = cluster.bounds.request_deadline_ns // 3_000_000
    for _ in range(4):
        cluster.finish_tasks(step_ms)
    assert all(each.context.cell(b"counter") is None for each in cluster.machines())
    assert sorted(reply for writer in writers for reply in replies_of(writer)) == [1, 2, 3]
    assert replies_of(client) == [[1]]


@pytest.mark.slow
def test_steps_may_outlast_the_longest_timeout_unless_the_quorum_is_lost(monkeypatch):
    monkeypatch.setattr(indexer, "INLINE_VISITS", 100)
    monkeypatch.setattr(deferred_indexing, "DEFERRED_STEP_VISITS", 1)
    monkeypatch.setattr(timeout_extension, "MAX_EXTENSION_NS", SECOND_NS)
    cluster, step_ms = started(4, ThreadedCluster, bounds=NodeLimits(request_deadline_ns=2 * SECOND_NS)), 6000
    client = Client(cluster)
    assert client("KEYSPACE CREATE doc REPLICAS 3 NODES 1,2,3") == OK
    cluster.run(1000)
    create(client, "abc")
    shard = cluster.hosts[1].router.tables[0].route_key(b"doc:1")
    assert client(write(1)) == 1
    run_until(cluster.finish_tasks, lambda: shard.machine.indexes_are_overdue, "a step")
    cluster.run(20)
    searchers, writers = ([Client(cluster, node) for node in cluster.hosts] for _ in range(2))
    for searcher, writer in zip(searchers, writers, strict=True):
        searcher.send(COUNT)
        writer.send("INCR doc:counter")
    cluster.finish_tasks(step_ms)
    cluster.finish_tasks(except_on=shard.leader)  # The followers now wait for the leader's step.
    cluster.run(step_ms)
    assert [each.receive(within_ms=2) for each in searchers + writers] == [[]] * 8
    assert [replies_of(each) for each in searchers] == [[[1]]] * 4
    assert sorted(reply for writer in writers for reply in replies_of(writer)) == [1, 2, 3, 4]

    assert client(write(2)) == 1
    client.send(COUNT)
    cluster.kill(2)
    cluster.kill(3)
    assert client.receive(within_ms=2 * step_ms) == [NO_QUORUM[1:-2].decode()]


@pytest.mark.slow
@pytest.mark.parametrize("is_hung", [False, True])
def test_only_a_step_that_advances_keeps_requests_waiting_and_timeouts_extended(monkeypatch, is_hung):
    monkeypatch.setattr(indexer, "INLINE_VISITS", 100)
    monkeypatch.setattr(timeout_extension, "MAX_EXTENSION_NS", SECOND_NS)
    monkeypatch.setattr(background_indexing, "HUNG_NS", 2 * SECOND_NS)
    cluster = started(1, ThreadedCluster, bounds=NodeLimits(request_deadline_ns=2 * SECOND_NS))
    client, extension = Client(cluster), cluster.hosts[1].context.timeout_extension
    create(client, "a")
    assert client(write(1)) == 1
    client.send(COUNT)
    cluster.run(20)
    ((_, _, task),) = cluster.tasks
    for _ in range(8):
        if not is_hung:
            with suppress(KeyboardInterrupt):  # Stops the step at its first checkpoint.
                task.run(Mock(side_effect=KeyboardInterrupt))
        cluster.run(1000)
    assert (len(client.receive(within_ms=2)), extension.ns) == ((1, 0) if is_hung else (0, SECOND_NS))
    if is_hung:
        client.send(COUNT)
    assert replies_of(client) == [[1]]


@pytest.mark.slow
def test_backfills_and_restarts_use_the_thread_too(cluster):
    client = Client(cluster, cluster.elect())
    assert client.pipeline(write(1), write(2)) == [1, 1]
    create(client, "ab")
    assert client(COUNT) == [2]
    assert client(write(3)) == 1
    for node in list(cluster.hosts):
        cluster.kill(node)
        cluster.start(node)
    searcher = Client(cluster)
    searcher.send(COUNT)
    assert replies_of(searcher) == [[3]]
    cluster.settle()


@pytest.mark.slow
@pytest.mark.parametrize("step_visits", [1, 10**6])
def test_eviction_waits_for_the_memory_that_its_victims_have_in_indexes(cluster, monkeypatch, step_visits):
    monkeypatch.setattr(deferred_indexing, "DEFERRED_STEP_VISITS", step_visits)
    client = Client(cluster)
    create(client, "a")
    assert client.pipeline("CONFIG SET maxmemory-policy allkeys-lru", *map(write, range(10)))[0] == OK
    cluster.settle()
    state = cluster.machines()[0].context
    room_bytes = state.weight * 65 // 100
    assert client(f"CONFIG SET maxmemory {EMPTY_KEYSPACE_BYTES + room_bytes}") == OK
    run_until(cluster.finish_tasks, lambda: state.weight <= room_bytes, "eviction")
    cluster.settle()
    assert client.pipeline("DBSIZE", COUNT) == [6, [6]]


@pytest.mark.slow
def test_a_backup_and_an_export_have_a_document_that_is_still_being_indexed(cluster, tmp_path):
    client, backup = Client(cluster), BackupHarness(cluster)
    create(client, "ab")
    assert client(write(1)) == 1
    image = backup.image(backup.moment())
    assert [*image_contents(image)] == [b"doc:1"]
    assert any(each.indexes_lag for each in image.machines.values())
    with take_snapshot(backup.other_reader(), ["1"], tmp_path, lambda: None) as taken:
        assert b"doc:1" in b"".join(RdbFile(taken, Flavor.REDIS).parts())
    assert all(each.indexes_lag for each in cluster.machines())
    client.send(COUNT)
    assert replies_of(client) == [[1]]
