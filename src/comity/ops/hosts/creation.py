"""Creates a PKI directory with the folders of a new cluster."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from comity.node.runtime.config import check_cluster_name
from comity.ops.hosts import backup
from comity.ops.hosts.nodes import have_own_places, write_initial_folders
from comity.server.expectations import EXPECT_BACKUP_FILE
from comity.server.pki_dir import PkiDirectory, create_pki_directory
from comity.system.files import replace_file


def create_directory(
    directory: Path,
    cluster: str,
    nodes: Mapping[int, Sequence[str]],
    target: str,
    keep_password: Callable[[str], None] = lambda _: None,
    per_host: int = 1,
) -> tuple[PkiDirectory, str]:
    """Like `create_pki_directory`, and add the installers of the nodes and of a backup to `target`, if any.

    Raises `BackupError`, `SettingsError` or `ValueError`.
    """
    check_cluster_name(cluster)
    installable = have_own_places(nodes, per_host)
    if target:
        backup.archive_directory(target)
        if not installable:
            raise ValueError("--backup needs a different host for each node in --at")

    def complete(pki: PkiDirectory) -> None:
        if installable:
            write_initial_folders(pki, per_host)
        if target:
            backup.write_backup_folder(pki, target)
            for node in nodes:
                replace_file(pki.path / f"node-{node}" / EXPECT_BACKUP_FILE, b"")

    more_users = backup.initial_user if target else None
    return create_pki_directory(
        directory, cluster, nodes, keep_password, more_users=more_users, complete=complete
    )


def tolerance_warning(hosts: int, per_host: int = 1) -> str:
    """Return a warning if a cluster on this many hosts cannot lose one, and otherwise ""."""
    if hosts >= 3:
        return ""
    unit = "node" if per_host == 1 else "host"
    subject = (
        f"one {unit} survives no failure" if hosts == 1 else f"two {unit}s stop when either of them fails"
    )
    return f"{subject}; three tolerate one failure"
