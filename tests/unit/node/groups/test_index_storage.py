"""Search indexes in a running cluster: background indexing, `maxmemory`, scrubs, backups and restores."""

import pytest
from tests.support.backed_up_events import backed_up, before
from tests.support.memory_client import OK, Client, started
from tests.support.scrubbing_cluster import ScrubbingCluster
from tests.support.settled_cluster import settled_cluster
from tests.support.waiting import run_until

import comity
from comity.backup.bootstrap import bootstrap_cluster
from comity.ops.backup_common import audit_records
from comity.server.config import ServerConfig
from comity.store.engines import layout
from comity.store.machine import indexer

CREATE = "FT.CREATE i SCHEMA n NUMERIC text TEXT"
COUNT = ("FT.SEARCH", "i", "@n:[0 inf]", "LIMIT", "0", "0")


def fill(client, count, prefix="", text="word"):
    commands = [["HSET", f"{prefix}{number}", "n", number, "text", text] for number in range(count)]
    assert client.pipeline(*commands) == [2] * count


def machines(cluster):
    return [host.default.machine for host in cluster.hosts.values()]


@pytest.mark.slow
def test_idle_leaders_finish_indexing_and_then_rest(monkeypatch):
    monkeypatch.setattr(indexer, "STEP_VISITS", 1)
    cluster = settled_cluster(ScrubbingCluster(3))
    leader = cluster.elect()
    client = Client(cluster, leader)
    fill(client, 200)
    assert client(CREATE) == OK
    run_until(
        lambda _: cluster.run(1),
        lambda: all(each.is_indexing for each in machines(cluster)),
        "the activation",
    )
    cluster.kill(leader)
    run_until(cluster.run, lambda: not any(each.is_indexing for each in machines(cluster)), "the indexing")
    cluster.start(leader)
    assert Client(cluster, leader)(COUNT) == [200]
    assert {each.next_expiry_ms() for each in machines(cluster)} == {None}
    assert len({each.digest() for each in machines(cluster)}) == 1


@pytest.mark.slow
def test_eviction_frees_the_entries_of_its_keys_and_no_more_than_it_must():
    client = Client(started(1))
    assert client(CREATE) == OK
    fill(client, 100, text=" ".join(f"word{number}" for number in range(100)))
    (machine,) = machines(client.cluster)
    limit = machine.context.weight * 9 // 10
    assert client(f"CONFIG SET maxmemory-policy allkeys-random maxmemory {limit}") == OK
    run_until(client.cluster.run, lambda: machine.context.weight <= limit, "the eviction")
    assert 85 <= client("DBSIZE") == client(COUNT)[0] <= 90


def test_an_index_that_runs_out_of_row_numbers_is_built_anew():
    client = Client(started(1))
    assert client(CREATE) == OK
    fill(client, 100)
    (machine,) = machines(client.cluster)
    ((number, worn),) = machine.context.search_indexes.items()
    worn.nodes.last_row = indexer.WORN_OUT_ROW - 1
    fill(client, 100, "later")
    assert client(COUNT) == [200]
    assert 0 < machine.context.search_indexes[number].nodes.last_row < 1000


@pytest.mark.slow
def test_a_scrub_finds_a_damaged_index():
    cluster = settled_cluster(ScrubbingCluster(3))
    client = Client(cluster)
    assert client(CREATE) == OK
    fill(client, 5, text="intact")
    assert cluster.scrub().shards[0].verdict.agreeing == (1, 2, 3)
    engine = cluster.engines[3]
    records = [
        each
        for each in engine.scan(*layout.ALL_GROUPS)
        if each[0][layout.PREFIX_BYTES] == layout.FAMILY_SEARCH
    ]
    engine.write([(key, record.replace(b"intact", b"broken", 1)) for key, record in records])
    assert cluster.scrub().shards[0].verdict.differing == (3,)


def test_a_replayed_backup_has_the_indexes_of_the_cluster(monkeypatch):
    monkeypatch.setattr(indexer, "STEP_VISITS", 100)
    backup, client = backed_up()
    fill(client, 100)
    assert client(CREATE) == OK
    fill(client, 50, "later")
    assert client(COUNT) == [150]
    (live,), replayed = machines(backup.cluster), backup.image(backup.moment()).machines[0]
    ((number, index),) = live.context.search_indexes.items()
    assert replayed.context.search_indexes[number].terms.span_keys() == index.terms.span_keys()


@pytest.mark.slow
def test_a_cluster_restored_to_before_a_flush_rebuilds_its_indexes(tmp_path):
    backup, client = backed_up(CREATE)
    fill(client, 600)
    assert client.pipeline("FLUSHALL", "FT._LIST") == [OK, []]
    bootstrap_cluster(
        before(backup).image, ServerConfig(data=str(tmp_path / "node")), audit_records(["test"])
    )
    with comity.open(tmp_path / "node") as store:
        assert store.redis(protocol=2).execute_command(*COUNT) == [600]
