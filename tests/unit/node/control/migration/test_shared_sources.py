"""Migrations and their workers that use the same groups."""

from functools import partial

import pytest
from tests.support.feed_consumer import finish_migrations, run_until
from tests.support.memory_client import OK, Client, started
from tests.support.settling import is_settled

from comity.blocks.cluster import CommandError, SimulatedCluster
from comity.keyspaces import migrations
from comity.keyspaces.migrations import CLEARING, COPYING, FROZEN
from comity.node.control.migration.worker import MigrationWorker


@pytest.mark.slow
@pytest.mark.parametrize("stage", [COPYING, FROZEN, CLEARING])
@pytest.mark.parametrize("second", ["CREATE b", "ALTER default SHARDS 3"])
def test_deleted_keys_stay_deleted_when_a_change_overlaps_a_creation(stage, second, monkeypatch):
    cluster = started(1)
    client, metadata = Client(cluster), cluster.hosts[1].metadata_group
    assert client("KEYSPACE ALTER default SHARDS 2") == OK
    finish_migrations(cluster)
    client.pipeline(*(f"SET {name}:{at} 1" for name in "abc" for at in range(5)))
    step, held = MigrationWorker.step, []

    def slow_step(worker):
        if worker.migration.stage != stage or (stage == CLEARING and worker.keyspace_name != "a"):
            return step(worker)
        if stage != CLEARING:
            step(worker)
        worker.stage_done, worker.deadline_ns = False, cluster.now_ns + 10_000_000
        return held.append(worker)

    with monkeypatch.context() as patch:
        patch.setattr(MigrationWorker, "step", slow_step)
        Client(cluster).send("KEYSPACE CREATE a")
        run_until(cluster, lambda: held and (stage != COPYING or len(held) > 200))
        Client(cluster).send(f"KEYSPACE {second}")
        cluster.run(600)
        assert client("DEL a:0") == 1
        cluster.hosts[1].reconciler.write_drain.jobs.sync_soon()  # A scan also finds unsaved deletions.
        cluster.run(1000)
    finish_migrations(cluster)
    assert (client("GET a:0"), client("DBSIZE"), metadata.catalogue.errors) == (None, 14, {})
    assert client("KEYSPACE DROP a DELETE") == OK
    finish_migrations(cluster)
    assert (client("GET a:1"), client("DBSIZE")) == (None, 10)


@pytest.mark.slow
def test_copy_restarts_if_its_worker_is_replaced(monkeypatch):
    """A controller of an earlier release lets creations overlap."""
    monkeypatch.setattr(migrations, "may_begin", lambda catalogue, name: name not in catalogue.migrations)
    test_deleted_keys_stay_deleted_when_a_change_overlaps_a_creation(COPYING, "CREATE b", monkeypatch)


@pytest.mark.parametrize("late", [0, 1])
def test_worker_that_starts_late_deletes_no_key_that_another_has_copied(late, monkeypatch):
    cluster = started(1)
    client, probe = Client(cluster), MigrationWorker._probe_target
    assert (client("KEYSPACE CREATE a SHARDS 2"), client("SET a: 1")) == (OK, OK)
    due_ns = cluster.now_ns + 2_000_000_000

    def late_probe(worker, number):
        if worker.source.group.number % 2 == late and cluster.now_ns < due_ns:
            worker.probe_retry_ns[number] = due_ns
        else:
            probe(worker, number)

    monkeypatch.setattr(MigrationWorker, "_probe_target", late_probe)
    assert client("KEYSPACE ALTER a SHARDS 1") == OK
    finish_migrations(cluster)
    assert client("GET a:") == b"1"


def stuck_creation():
    """Return a cluster in which `a` needs a node that is down, and `b` waits for it."""
    cluster = SimulatedCluster()
    cluster.execute(1, "MSET", "a:1", 1, "b:1", 2)
    cluster.crash(3)
    cluster.execute(1, "KEYSPACE", "CREATE", "a", "REPLICAS", 1, "NODES", 3)
    cluster.execute(1, "KEYSPACE", "CREATE", "b")
    return cluster


@pytest.mark.slow
@pytest.mark.parametrize(("cancelled", "other"), ["ab", "ba"])
def test_unfinished_creation_can_be_cancelled(cancelled, other):
    cluster = stuck_creation()
    keyspace = partial(cluster.execute, 2, "KEYSPACE")
    assert keyspace("DROP", cancelled, "KEEP") == b"OK"
    keyspace("INFO", "default")
    if other == "a":
        cluster.restart(3)
    running = [partial(cluster.execute, node) for node in ((1, 2, 3) if other == "a" else (1, 2))]
    cluster.run_until(lambda: is_settled(*running), 5)
    assert [row[::3] for row in keyspace("LIST")[1:]] == [[other.encode(), b"active"]]
    assert cluster.execute(1, "MGET", "a:1", "b:1") == [b"1", b"2"]


def test_unfinished_creation_is_explained():
    cluster = stuck_creation()
    with pytest.raises(CommandError, match="waits for the migration of 'a'"):
        cluster.execute(1, "KEYSPACE", "INFO", "b")
    with pytest.raises(CommandError, match=r"copied to node 3.*KEYSPACE DROP a KEEP"):
        cluster.execute(1, "KEYSPACE", "DROP", "a", "DELETE")
