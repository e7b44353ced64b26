"""The memory that a restore holds while it loads the keys into the new node."""

from contextlib import nullcontext
from pathlib import Path

import pytest
from tests.support.backup_setup import start_backup

from comity.backup import bootstrap
from comity.ops.backup_common import audit_records
from comity.ops.restore import restore
from comity.server.config import ServerConfig


def test_replayed_keys_leave_memory_before_the_load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    backup = start_backup(count=1)
    backup.moment()
    backup.do("MSET", *[word for key in range(100) for word in (key, 1)])
    backup.moment()

    def count_keys(image, settings, *_) -> dict[str, int]:
        context = image.machines[0].context
        assert not [*context.dirty, *context.hot, *context.cold]
        Path(settings.data).mkdir()
        return {"default": len(list(image.cells("default")))}

    monkeypatch.setattr(restore, "archive_at", lambda *_: backup.archive)
    monkeypatch.setattr(restore, "bootstrap_cluster", count_keys)
    unset = dict.fromkeys(
        ("backup_url", "at", "encryption_key", "data_key", "keyspace", "new_name", "url"), ""
    )
    request = restore.RestoreRequest(data=tmp_path, cluster="comity", partial=False, engines=False, **unset)
    assert restore.restore_backup(request, lambda _: nullcontext(lambda *_: None)).keys == {"default": 100}


def test_scan_of_a_shard_leaves_no_rows_in_its_cache() -> None:
    backup = start_backup(count=1)
    backup.do("SADD", "a", *range(1000))
    image = backup.image(backup.moment())
    image.release_memory()
    assert sum(keys for keys, _ in bootstrap._restore_batches(image, "default")) == 1
    rows = image.machines[0].context.rows
    assert not rows.hot
    assert not rows.cold


@pytest.mark.slow
@pytest.mark.parametrize("replication", ["raft", "gossip"])
def test_load_waits_for_the_flush_at_the_unflushed_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, replication: str
) -> None:
    backup = start_backup(count=1)
    backup.do("KEYSPACE", "CREATE", "k", "REPLICATION", replication, "REPLICAS", 1, "SHARDS", 2)
    backup.cluster.run(1000)
    for key in range(40):
        backup.do("SET", f"k:{key}", bytes(1000))
    monkeypatch.setattr(bootstrap, "BATCH_COMMANDS", 4)
    monkeypatch.setattr(bootstrap, "UNFLUSHED_BYTES", 4000)
    pending, load_batch = [], bootstrap._load_batch

    async def observed(driver, group, commands) -> None:
        await load_batch(driver, group, commands)
        pending.append(driver.host.jobs.pending_bytes)

    monkeypatch.setattr(bootstrap, "_load_batch", observed)
    image, settings = backup.image(backup.moment()), ServerConfig(data=str(tmp_path / "node"))
    assert bootstrap.bootstrap_cluster(image, settings, audit_records(["test"]))["k"] == 40
    assert max(pending) < 15_000
