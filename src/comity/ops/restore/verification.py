"""Verifies a backup with a test restore."""

from functools import partial

from comity.backup.bootstrap import bootstrap_cluster
from comity.backup.errors import DamageError
from comity.backup.format import PackName
from comity.backup.image import Image
from comity.backup.node_tables import node_tables
from comity.backup.replay import read_restore_point, replay
from comity.backup.salvage import open_offline, salvage
from comity.backup.verify import first_difference
from comity.ops.backup_common import (
    ProgressBar,
    archive_at,
    audit_records,
    choose_recovery_point,
    scratch_storage,
)
from comity.server.config import ServerConfig


def verify_by_restoring(
    backup_url: str, encryption_key: str, at: str, bar: ProgressBar, *, all_segments: bool
) -> tuple[PackName, Image, dict[str, int], int]:
    """Restore a recovery point into a temporary node, and raise `DamageError` if the node's data differs from
    the backup's.

    Return the name of the recovery point's segment, the replayed `Image` (only its metadata remains
    readable), the number of keys in each keyspace, and the number of segments in the backup.
    """
    temporary = partial(scratch_storage, None, encrypted=bool(encryption_key))
    archive = archive_at(backup_url, encryption_key)
    listing = archive.list_packs()
    name = choose_recovery_point(listing, at)
    with (
        temporary() as (path, engine),
        temporary() as (_, other),
        node_tables(path, read_restore_point(archive, name), encryption_key) as tables,
    ):
        with bar("replaying") as advance:
            image = replay(archive, listing, name, engine, advance, tables=tables)
        image.release_memory()
        if all_segments:
            with bar("checking") as advance:
                archive.verify_packs(list(listing), advance)
        settings = ServerConfig(data=str(path / "node-1"), encryption_key=encryption_key)
        with bar("restoring") as advance:
            keys = bootstrap_cluster(image, settings, audit_records(["verification"]), advance, tables)
        with open_offline(settings) as host, bar("comparing") as advance:
            if mismatch := first_difference(image, salvage([host], other)[0], advance):
                raise DamageError(f"the test restore does not match {archive.url}/{name}: {mismatch}")
    return name, image, keys, len(listing)
