"""A restored node that adopts the replayed tables, compared with a replay in memory."""

import os
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
from tests.support.backup_setup import start_backup

from comity.backup import bootstrap, node_tables, shard_copy
from comity.backup.errors import DamageError
from comity.backup.salvage import open_offline, salvage
from comity.backup.verify import first_difference
from comity.ops.restore import restore, verification
from comity.security.ciphers import WrongKeyError
from comity.server.config import ServerConfig
from comity.server.encryption import DataKeys
from comity.store.engines import layout
from comity.store.engines.memory import MemoryEngine

pytestmark = pytest.mark.slow
KEY = "env:RESTORE_TEST_KEY"


def no_bar(_):
    return nullcontext(lambda *_: None)


@pytest.fixture(scope="module")
def backup():
    backup = start_backup(count=1)
    backup.do("KEYSPACE", "CREATE", "s", "REPLICAS", 1, "SHARDS", 3)
    backup.do("KEYSPACE", "CREATE", "g", "REPLICATION", "gossip", "REPLICAS", 1)
    backup.do("KEYSPACE", "CREATE", "r", "REPLICAS", 1, "PARTITION", "range")
    backup.cluster.run(1000)
    for first in 0, 20:  # The first round is in the snapshots, and the second in the logs.
        for key in range(first, first + 40):
            backup.do("SET", f"{'srdg'[key % 4]}:secret{key}", f"secret{first}")
        backup.do("RPUSH", "s:list", *range(1000))
        backup.do("PEXPIREAT", f"s:secret{first}", 1 << 45)
        backup.do("MOVE", f"d:secret{first + 2}", 3)
        backup.cluster.run(6000)
        backup.point = backup.moment()
        if not first:
            backup.taker.request_snapshots()
            backup.moment()
    return backup


@pytest.fixture(autouse=True)
def _use_backup(backup, monkeypatch):
    monkeypatch.setenv("RESTORE_TEST_KEY", "5a" * 32)
    for module in restore, verification:
        monkeypatch.setattr(module, "archive_at", lambda *_: backup.archive)


def restored_files(backup, data, key=""):
    """Restore into `data`, check the result, and return the contents of its files."""
    unset = dict.fromkeys(("backup_url", "at", "encryption_key", "keyspace", "new_name", "url"), "")
    request = restore.RestoreRequest(
        data=data, data_key=key, cluster="comity", partial=False, engines=False, **unset
    )
    result, wanted = restore.restore_backup(request, no_bar), backup.image(backup.point)
    files = [path.read_bytes() for path in data.rglob("*") if path.is_file()]
    assert sum(result.keys.values()) == 61
    assert result.image.matched_digests == wanted.matched_digests > 1
    with open_offline(ServerConfig(data=str(data / "node-1"), encryption_key=key)) as host:
        found = salvage([host], MemoryEngine())[0]
        assert not first_difference(wanted, found)
        assert min(found.groups.keys() - {0}) > max(wanted.groups) + node_tables.SKIPPED_GROUP_IDS
    return files


def count_ingested(files):
    return sum(b"external_sst_file" in data for data in files)


def test_node_adopts_a_table_of_every_raft_shard_and_database(backup, tmp_path):
    files = restored_files(backup, tmp_path)
    assert count_ingested(files) == 6
    assert any(b"secret" in data for data in files)


def test_each_encrypted_restore_has_its_own_keys_and_writes_no_plain_text(backup, tmp_path, monkeypatch):
    def inspected(*args):
        counts = bootstrap.bootstrap_cluster(*args)
        assert not [at for at in tmp_path.rglob("*") if at.is_file() and b"secret" in at.read_bytes()]
        return counts

    monkeypatch.setattr(restore, "bootstrap_cluster", inspected)
    for name in "ab":
        assert count_ingested(restored_files(backup, tmp_path / name, KEY)) == 6
    one, other = (DataKeys(str(tmp_path / name / "node-1"), KEY, created=False).cipher() for name in "ab")
    assert one.encrypt_name(b"name") != other.encrypt_name(b"name")
    with pytest.raises(WrongKeyError):
        other.decrypt(one.encrypt(b"value"))


@pytest.mark.parametrize(
    "obstacle", [(node_tables, "UNLISTED_GROUP_IDS", 0), (os, "link", Mock(side_effect=PermissionError))]
)
def test_records_are_copied_if_they_cannot_be_adopted(backup, tmp_path, monkeypatch, obstacle):
    monkeypatch.setattr(*obstacle)
    assert not count_ingested(restored_files(backup, tmp_path, KEY))


def test_verification_notices_what_the_adopting_node_loses(monkeypatch):
    verification.verify_by_restoring("", "", "", no_bar, all_segments=False)
    monkeypatch.setattr(
        shard_copy, "COPIED_FAMILIES", set(shard_copy.COPIED_FAMILIES) - {layout.FAMILY_CELLS}
    )
    with pytest.raises(DamageError, match="differs at key"):
        verification.verify_by_restoring("", "", "", no_bar, all_segments=False)
