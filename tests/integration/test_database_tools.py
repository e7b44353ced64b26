"""The operator's tools on a node with numbered databases."""

import json
import urllib.request

import pytest
import redis
from redis.sentinel import Sentinel
from tests.conformance.deployment import Client
from tests.support.backup_setup import start_backup
from typer.testing import CliRunner

from comity.chaos.cluster import Cluster
from comity.cli.main import application
from comity.node.status.problems import with_database_number
from comity.ops.probe import sessions
from comity.ops.probe.runner import ProbeRunner

pytestmark = pytest.mark.slow


def node_with_databases():
    with Cluster(1) as cluster:
        cluster.start()
        node = cluster.node(1)
        in_database(node, 0).set("a", "zero")
        in_database(node, 1).set("a", "one")
        in_database(node, 0).execute_command("KEYSPACE", "CREATE", ":db2", "SHARDS", 2)
        cluster.wait_ready()
        yield node


@pytest.fixture(scope="module")
def node():
    yield from node_with_databases()


@pytest.fixture
def private_node():
    """A node for a test that adds keys and databases which the others do not expect."""
    yield from node_with_databases()


def in_database(node, database):
    return redis.Redis("127.0.0.1", node.endpoint.redis_port, db=database, decode_responses=True)


def run(node, *words, database="", code=0):
    url = f"redis://{node.endpoint.redis_address}/{database}"
    result = CliRunner().invoke(application({words[0]}), [*map(str, words), "--url", url])
    assert result.exit_code == code, (result.output, result.exception)
    return result.output


def test_status_shows_databases_by_number(node):
    assert "other databases: 1, 2" in run(node, "status")
    assert "database 1 (keyspace :db1), raft" in run(node, "status", "--database", 1)
    assert "database 2 (keyspace :db2), raft" in run(node, "status", database=2)
    assert "database 15 has not been written to" in run(node, "status", "--database", 15)
    assert "database 1  raft" in in_database(node, 0).execute_command("COMITY.STATUS", "TEXT")
    listed = json.loads(run(node, "keyspace", "list", "--json"))
    assert {row["name"]: row["database"] for row in listed}[":db2"] == 2


def test_doctor_names_the_database_of_a_shard():
    assert with_database_number("no-leader keyspace :db1:7", {":db1": 3}).endswith(":db1:7 (database 3)")
    assert with_database_number("no-leader keyspace default", {"default": 0}).endswith("default")


def test_metrics_and_dashboard_data_have_the_database_number(node):
    def fetch(path):
        with urllib.request.urlopen(f"http://127.0.0.1:{node.endpoint.admin_port}{path}") as response:
            return response.read().decode()

    assert 'comity_database{database="1",keyspace=":db1"} 1.0' in fetch("/metrics")
    keyspaces = json.loads(fetch("/cluster"))["keyspaces"]
    assert {each["name"]: each["database"] for each in keyspaces}[":db1"] == 1


def test_sentinel_client_reads_its_database(node):
    sentinel = Sentinel([("127.0.0.1", node.endpoint.redis_port)])
    assert sentinel.master_for("mymaster", db=1).get("a") == b"one"
    assert sentinel.slave_for("mymaster", db=1).get("a") == b"one"


def test_probe_writes_to_the_database_that_it_checks(node, tmp_path, monkeypatch):
    monkeypatch.setattr(sessions, "TIMEOUT_S", 30.0)
    runner = ProbeRunner(node.endpoint.redis_address, 10**6, [":db1"], tmp_path, pytest.fail)
    runner.step()
    assert runner.probes[":db1"].verdict.operations
    assert not runner.probes[":db1"].last_error
    runner.close()
    assert in_database(node, 0).keys() == ["a"]


def test_import_writes_to_the_database_in_the_url_and_warns_of_others(node):
    output = run(node, "import", f"redis://{node.endpoint.redis_address}/1", database=5)
    assert in_database(node, 5).get("a") == "one"
    assert "skipped the keys in other databases (0, 5)" in output


def test_restore_copies_a_database_into_an_empty_one_only(private_node, tmp_path):
    node, backup = private_node, start_backup(count=1)
    backup.do("KEYSPACE", "CREATE", ":db3", "SHARDS", 2)
    backup.cluster.run(1000)
    client = Client(backup.cluster, 1, 3)
    client("SET orders:7 saved")
    client("RPUSH list x")
    client("HSET document n 1")
    client("CONFIG SET comity-search-analysis redis")
    client("FT.CREATE i SCHEMA n NUMERIC")
    client("FT.ALIASADD a i")
    backup.moment()
    for name, data in backup.shelf.objects.items():
        (tmp_path / name).write_bytes(data)
    words = ("restore", tmp_path, "--database")
    assert "database 9: 3 keys" in run(node, *words, 3, "--as-database", 9)
    assert in_database(node, 9).get("orders:7") == "saved"
    assert [each.id for each in in_database(node, 9).ft("i").search("@n:[1 1]").docs] == ["document"]
    assert in_database(node, 9).ft("a").info()["analysis"] == "redis"
    assert len(json.loads(run(node, "keyspace", "info", ":db9"))["shards"]) == 2
    assert "database 1 is not empty" in run(node, *words, 3, "--as-database", 1, code=2)
    assert "out of range" in run(node, *words, 3, "--as-database", 99, code=2)
    assert "has databases 0, 3" in run(node, *words, 4, "--as-database", 10, code=2)
    in_database(node, 0).swapdb(9, 11)
    assert "database 11 (keyspace :db9)" in run(node, "status", "--database", 11)
    assert "keeps its replication mode" in run(node, *words, 3, "--as-database", 9)
    assert in_database(node, 9).get("orders:7") == "saved"
    assert "index 'i' does not cover the keys" in run(node, *words, 3, "--as", "old")
    assert in_database(node, 0).get("old:orders:7") == "saved"
