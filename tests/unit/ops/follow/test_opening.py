"""A cutover from a backup blocks only the cluster that the backup belongs to."""

from contextlib import closing, nullcontext
from types import SimpleNamespace

import pytest
import redis

from comity.node.runtime.messages.backup import Progress
from comity.ops.backup_common import archive_at
from comity.ops.follow.segments import opening
from comity.ops.follow.source import WritesNotBlockedError


@pytest.mark.parametrize(
    ("setting", "error"),
    [
        ([b"name", b"east"], ""),
        ([b"name", b"west"], "not the backup of the cluster"),
        (redis.ResponseError("NOPERM"), "cannot tell"),
    ],
)
def test_primary_is_blocked_only_if_the_backup_is_its_own(tmp_path, monkeypatch, setting, error):
    url, blocks = f"file://{tmp_path}", []
    archive_at(url, "").reserve_for_cluster("east")
    monkeypatch.setattr(
        opening._Cluster, "backup_progress", lambda _: Progress(for_standby=True, newest_ms=1)
    )
    monkeypatch.setattr(opening._Cluster, "call", lambda *_: setting)
    monkeypatch.setattr(opening._Cluster, "block", lambda *_: blocks.append(True))
    target = SimpleNamespace(limits=SimpleNamespace(is_comity=False), takes_stores=False)
    with (
        closing(opening.from_backup(url, "", {}, target)) as source,
        pytest.raises(WritesNotBlockedError, match=error) if error else nullcontext(),
    ):
        source.block_writes()
    assert bool(blocks) == (not error)
