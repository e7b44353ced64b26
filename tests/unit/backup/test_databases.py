"""Restore, verification and recovery keep every numbered database, under its number."""

import pytest
from tests.conformance.deployment import Client
from tests.support.backup_setup import directory_of, start_backup
from tests.support.cli_output import output_of

import comity
from comity.cli import recover
from comity.cli.backup import verify
from comity.ops.restore import recovery

DATABASES = (0, 1, 2, 3)


def backup_of_databases(count):
    """Every database has a key with the prefix of a named keyspace. Database 3 is leaderless."""
    backup = start_backup(count=count)
    for words in ("orders", ":db2 SHARDS 2", ":db3 REPLICATION paxos"):
        backup.do("KEYSPACE", "CREATE", *words.split())
        backup.cluster.run(1000)
    for database in DATABASES:
        client = Client(backup.cluster, 1, database)
        client(f"SET a {database}")
        client(f"SET orders:7 {database}")
    return backup


def contents(directory):
    with comity.open(str(directory)) as store:
        clients = [store.redis(db=database) for database in DATABASES]
        return [[int(client.get(key)) for key in ("a", "orders:7")] for client in clients]


@pytest.mark.slow
def test_restored_cluster_has_every_database_under_its_swapped_number(tmp_path):
    backup = backup_of_databases(1)
    backup.do("SWAPDB", 1, 2)
    backup.moment()
    (tmp_path / "backup").mkdir()
    for name, data in backup.shelf.objects.items():
        (tmp_path / "backup" / name).write_bytes(data)
    verify(str(tmp_path / "backup"))
    output_of("restore", tmp_path / "backup", "--data", tmp_path / "new")
    assert contents(tmp_path / "new" / "node-1") == [[0, 0], [2, 2], [1, 1], [3, 3]]


@pytest.mark.slow
def test_recovered_survivor_has_every_database(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(recovery, "_is_reachable", lambda _: False)
    cluster = backup_of_databases(3).cluster
    cluster.run(200)
    directory = directory_of(cluster, 1, tmp_path)
    recover.recover([directory], yes=True)
    assert "database 1 " in capsys.readouterr().out
    assert contents(directory) == [[0, 0], [1, 1], [2, 2], [3, 3]]


@pytest.mark.slow
def test_restore_follows_a_swap_of_database_zero(tmp_path):
    backup = start_backup(count=1)
    for database in (0, 1):
        Client(backup.cluster, 1, database)(f"MSET a {database} default:a {database}")
    backup.do("SWAPDB", 0, 1)
    backup.moment()
    (tmp_path / "backup").mkdir()
    for name, data in backup.shelf.objects.items():
        (tmp_path / "backup" / name).write_bytes(data)
    output_of("restore", tmp_path / "backup", "--data", tmp_path / "new")
    with comity.open(str(tmp_path / "new" / "node-1")) as store:
        assert [store.redis(db=n).mget("a", "default:a") for n in (0, 1)] == [[b"1", b"1"], [b"0", b"0"]]
