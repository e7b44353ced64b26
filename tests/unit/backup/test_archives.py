"""Archives detect corrupt segments, and the spool buffers segments while the target is unavailable."""

from __future__ import annotations

import random
import re
from contextlib import suppress
from pathlib import Path

import pytest
from tests.support.backup_cluster import BackedUp, Shelf, held
from tests.support.memory_cluster import Cluster

from comity.backup.archive import Archive, expired
from comity.backup.errors import BackupError, DamageError
from comity.backup.format import DATA, PARTIAL, WHOLE, Pack, PackName
from comity.backup.spool import Spool

KEY = bytes(range(32))


def three_moments(key: bytes) -> tuple[BackedUp, list[PackName]]:
    cluster = Cluster(1)
    cluster.elect()
    cluster.call(1, ("SET", "before", "the snapshot"))
    backup, names = BackedUp(cluster, key), []
    for number in range(3):
        backup.do("SET", number, b"a secret" + random.Random(number).randbytes(500))
        names.append(backup.moment())
    return backup, names


@pytest.mark.slow
@pytest.mark.parametrize("key", [b"", KEY], ids=["plain", "encrypted"])
def test_any_flipped_byte_raises_an_error_that_names_the_segment(key: bytes) -> None:
    backup, names = three_moments(key)
    objects, draw = backup.shelf.objects, random.Random(1)
    wanted = held(backup.image(names[-1]))
    places = [(name, at) for name, data in objects.items() for at in range(len(data))]
    for name, at in draw.sample(places, 1000):
        whole = objects[name]
        objects[name] = whole[:at] + bytes([whole[at] ^ draw.randint(1, 255)]) + whole[at + 1 :]
        with pytest.raises(DamageError, match=re.escape(f"{name} is corrupt")):
            backup.archive.check(list(backup.archive.listing()), lambda *_: None)
        # The restore succeeds if this recovery point does not need the corrupt segment.
        with suppress(DamageError):
            assert held(backup.image(names[-1])) == wanted
        objects[name] = whole
    assert len(wanted) == 4


def test_missing_or_swapped_segment_fails_the_restore() -> None:
    backup, (first, second, third) = three_moments(b"")
    backup.shelf.objects[str(second)] = backup.shelf.objects[str(first)]
    with pytest.raises(DamageError, match=str(second)):
        backup.image(third)
    backup.shelf.delete([str(second)])
    with pytest.raises(DamageError, match=f"{second.number:010d}-. is missing"):
        backup.image(third)
    assert len(held(backup.image(first))) == 2


def test_archive_rejects_a_wrong_key_and_another_cluster() -> None:
    backup, _ = three_moments(KEY)
    assert not any(b"secret" in data for data in backup.shelf.objects.values())
    for key, words in ((b"", "is encrypted"), (bytes(32), "another key")):
        with pytest.raises(BackupError, match=words):
            Archive(backup.shelf, key).listing()
    with pytest.raises(BackupError, match="another cluster"):
        backup.archive.claim("other")


def test_retention_keeps_the_last_complete_recovery_point() -> None:
    names = [PackName("a", 1, 1, 10, WHOLE), PackName("b", 1, 1, 20, WHOLE), PackName("c", 1, 1, 30, PARTIAL)]
    assert expired(names, 1000, "c") == names[:1]


def test_spool_keeps_undelivered_segments_across_a_restart(tmp_path: Path) -> None:
    shelf = Shelf()
    shelf.trouble = "no space left"
    spool = Spool(Archive(shelf), tmp_path, 100)
    names = [PackName("run", number, 1, number, WHOLE) for number in (1, 2, 3, 4)]
    for name in names:
        spool.add(name, Pack(1, [], None))
    assert not spool.deliver()
    assert (spool.last_error, spool.full, spool.newest_ms) == ("no space left", True, 0)
    spool.close()
    (tmp_path / str(names[2])).write_bytes(b"torn by a crash")
    shelf.trouble = ""
    spool = Spool(Archive(shelf), tmp_path, 100)
    assert spool.deliver()
    assert (list(shelf.objects), spool.size, spool.newest_ms) == (list(map(str, names[:2])), 0, 2)
    spool.close()


def test_retention_by_a_replaced_process_keeps_the_first_snapshots_of_its_successor() -> None:
    assert not expired([PackName("a", 1, 1, 10, WHOLE), PackName("b", 1, 0, 0, DATA)], 5, "a")
