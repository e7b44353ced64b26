"""Starts or changes the backup, and puts back its former state if the change fails."""

from collections.abc import Sequence
from contextlib import suppress

from comity.ops.deploy import observation, target_copy
from comity.ops.deploy.deployment import Deployment, Node
from comity.ops.deploy.host import Host
from comity.ops.deploy.plan import Plan
from comity.ops.errors import CommandError
from comity.ops.hosts import backup
from comity.ops.hosts.layout import BACKUP_OPTIONS_FILE, BACKUP_SERVICE
from comity.ops.login import Login
from comity.ops.redis_connection import execute
from comity.server.tls import CA_CERTIFICATE_FILE


def check_archive(plan: Plan, deployment: Deployment, host: Host) -> None:
    """Ask before the present backup continues in a directory that lacks its recovery points."""
    present = deployment.description.backup
    if present and present.host and str(Host(present.host)) == str(host):
        directory = backup.archive_directory(present.target)
        if directory and not host.has_files_in(directory):
            plan.losses.append(
                f"{directory} on {host} is missing or empty, so the backup would start without its earlier "
                "recovery points; if they are on other storage, mount that first"
            )


def ensure_login(deployment: Deployment, nodes: Sequence[Node]) -> None:
    """Give the backup's user its password and its rights, unless it can already log in at the `nodes`."""
    with suppress(CommandError, FileNotFoundError):
        password = backup.password_file(deployment.path).read_text().strip()
        options = (("ssl_ca_certs", str(deployment.path / CA_CERTIFICATE_FILE)),)
        login = Login(True, backup.USER, password, "", options)
        execute(login.url(",".join(each.redis for each in nodes)), "COMITY.BACKUP")
        return
    deployment.cluster.execute("ACL", "SETUSER", *backup.initial_user(deployment.path).split()[1:])


def start(
    deployment: Deployment, host: Host, target: str, options: bytes | None, *, was_running: bool
) -> None:
    """Run the backup on `host`, and wait for a recovery point."""
    old, old_target = deployment.description.backup, deployment.backup_target()
    ensure_login(deployment, deployment.nodes())
    old_host = deployment.host_of(old.host) if old and old.host else host
    old_options, is_moving = host.read(BACKUP_OPTIONS_FILE), str(old_host) != str(host)
    is_new_target = old is not None and not backup.is_same_target(target, old_target)
    if is_new_target:  # The new backup continues if this task ends early.
        target_copy.link(deployment, old_host, old_target, target, old_options, is_certain=False)
    try:
        deployment.install_backup(host, target, options=options)
    except CommandError as error:
        if target == old_target:
            must_undo = old is not None and (is_moving or options not in (None, old_options.encode()))
        else:  # Its first recovery point may only need more time.
            must_undo = observation.progress_in(deployment, target) is None
        if not must_undo:
            raise
        outcome = "the change to the backup could not be undone; to undo it, run comity deploy install"
        with suppress(CommandError):  # The host may lack the service.
            host.systemctl("stop", BACKUP_SERVICE)
            host.systemctl("disable", BACKUP_SERVICE)
        with suppress(CommandError):
            host.write(BACKUP_OPTIONS_FILE, old_options.encode())
            if old:
                deployment.install_backup(old_host, start=was_running)
            outcome = "the change to the backup was undone"
            if old and not was_running:
                outcome += f"; to start the one to {old.target}, run comity deploy install"
        raise CommandError(f"{error}\n{outcome}", 1) from None
    if is_new_target:
        target_copy.link(deployment, old_host, old_target, target, old_options)
