"""Refuses a destination that would protect restored data less than its source did."""

from contextlib import suppress

from comity.backup.archive import Archive
from comity.backup.errors import BackupError
from comity.backup.format import PackName
from comity.keyspaces.catalogue import Catalogue
from comity.node.runtime.messages.backup import CLUSTER_ID_SETTING
from comity.ops.errors import CommandError
from comity.ops.follow import mirror
from comity.ops.redis_connection import execute
from comity.ops.restore.live_target import open_database
from comity.ops.transfer import shortfalls


def require_clear_source(archive: Archive, segment: PackName, destination: str, remedy: str) -> None:
    """Raise `BackupError` if the backup or its nodes were encrypted, for a `destination` that is not."""
    were_nodes_encrypted = archive.read_pack(segment).is_source_encrypted
    if were_nodes_encrypted or archive.has_key:
        source = (
            "the backed-up cluster was encrypted at rest"
            if were_nodes_encrypted
            else "the backup is encrypted"
        )
        raise BackupError(
            f"{source}, but {destination} would hold the data in clear text. Nothing was changed. "
            f"{remedy}, or pass --unencrypted"
        )


def check_cluster_encryption(archive: Archive, segment: PackName, url: str) -> None:
    """Raise `BackupError` unless the running cluster at `url` is as encrypted as the source, or is it."""
    if not (archive.has_key or archive.read_pack(segment).is_source_encrypted):
        return
    with suppress(CommandError):  # The user may lack CONFIG GET.
        found = execute(url, "CONFIG", "GET", CLUSTER_ID_SETTING)
        if found and found[1] and archive.belongs_to(found[1]):
            return
    if clear := shortfalls.unencrypted_nodes(url):
        require_clear_source(archive, segment, f"node {clear[0]}", "Restore into an encrypted cluster")


def check_cluster_passwords(source: Catalogue, url: str) -> None:
    """Raise `BackupError` if the cluster at `url` serves data without a login, and the source did not."""
    if not mirror.requires_login(source):
        return
    with open_database(url, 0) as target:
        if not shortfalls.requires_login(target.servers):
            raise BackupError(
                "the backed-up data needed a password, but this cluster would serve it to anyone. Nothing "
                "was changed. Give the user `default` a password, or pass --without-passwords"
            )
