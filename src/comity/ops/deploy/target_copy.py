"""What `comity deploy` keeps beside a backup: a copy of the description, and links to later backups.

Settings can name commands, so the backup's key authenticates both.
"""

from comity.backup.archive import Archive
from comity.backup.errors import BackupError
from comity.backup.lineage import Link, read_generation
from comity.ops.deploy import description
from comity.ops.deploy.deployment import Deployment
from comity.ops.deploy.description import Description
from comity.ops.deploy.host import Host
from comity.ops.deploy.target_access import Access
from comity.ops.errors import CommandError

OBJECT_NAME = "description"


def store(deployment: Deployment) -> None:
    """Write the description into the present backup. Raises `CommandError`."""
    described = deployment.description
    if described.backup and described.backup.host:
        access = _access(deployment, deployment.host_of(described.backup.host))
        access.archive(deployment.backup_target()).write_object(OBJECT_NAME, description.encode(described))


def read(archive: Archive) -> Description | None:
    """Return a backup's description, or None if it has none. Raises `BackupError`."""
    copy = archive.read_object(OBJECT_NAME, bytes)
    try:
        return description.decode(copy) if copy else None
    except ValueError as error:
        raise BackupError(f"{archive.url}/{OBJECT_NAME} cannot be read: {error}") from None


def link(
    deployment: Deployment,
    host: Host,
    old: str,
    new: str,
    options: str = "",
    until_ms: int = 0,
    *,
    is_certain: bool = True,
) -> None:
    """Note in the backup at `old` that the one at `new` replaces it, or warn. Without `until_ms`, the old
    one must have stopped. `options` are the environment variables with which `host` reaches it.
    """
    try:
        access = _access(deployment, host, options)
        if not until_ms:
            if (listing := access.listing(old)).error:
                raise BackupError(listing.error)
            until_ms = read_generation(access.archives(old, listing)[0]).last_ms
        found = Link(new.rstrip("/"), until_ms, is_certain)
        access.archive(old).write_object(found.name, found)
    except (CommandError, BackupError) as error:
        deployment.report(
            f"  warning: cannot note in {old} that the backup continues in {new}: {error}; a restore with "
            f"an earlier copy of {deployment.path} may need --from"
        )


def _access(deployment: Deployment, host: Host, options: str = "") -> Access:
    return Access(deployment.path, host, host.facts().program, options)  # The task may have installed it.
