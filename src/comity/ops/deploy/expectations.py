"""Tells the nodes what the description expects of them. See `comity.server.expectations`."""

from comity.ops.deploy.host import Host
from comity.ops.hosts.layout import Service
from comity.server.expectations import EXPECT_BACKUP_FILE, EXPECT_DATA_FILE

REMOVE = 'rm -f "$1"'


def record(host: Host, service: Service, *, has_backup: bool) -> None:
    """Tell a member that its cluster has formed, and whether that should have a backup. Only `comity backup
    stop` retires a backup, so an outdated description cannot.
    """
    host.write(f"{service.secrets}/{EXPECT_DATA_FILE}", b"", service.name)
    if has_backup:
        host.write(f"{service.secrets}/{EXPECT_BACKUP_FILE}", b"", service.name)


def allow_new_cluster(host: Host, service: Service) -> None:
    """Let a node start without data. The operator must have accepted that loss."""
    host.run(REMOVE, f"{service.secrets}/{EXPECT_DATA_FILE}")
