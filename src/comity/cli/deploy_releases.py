"""The tasks of `comity deploy` that change the cluster's release, or return its data to an earlier state."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from comity.cli.backup_options import RecoveryTimeOption, SkipExternalOption, UsersOption
from comity.cli.deploy import Planner, app, task
from comity.cli.errors import fail

if TYPE_CHECKING:
    from comity.ops.deploy.deployment import Deployment
    from comity.ops.deploy.plan import Plan

__all__ = ["app"]

RestoredHosts = Annotated[
    list[str] | None,
    typer.Argument(metavar="[USER@]HOST...", help="All hosts of the new cluster. Default: the present ones."),
]


@task
def upgrade(
    wheel: Annotated[
        Path | None, typer.Argument(help="A wheel of comity, or a folder that also has its dependencies.")
    ] = None,
    finalize: Annotated[
        bool, typer.Option("--finalize", help="Finalize at once. This cannot be rolled back.")
    ] = False,
) -> Planner:
    """Upgrade the nodes one at a time, and then the backup.

    The upgrade finalizes itself after a day of running time, unless you run `comity upgrade hold`.

    A cluster that is older than the previous release must stop. The task asks first, and copies the data.

    \b
    Example:
      comity deploy upgrade dist
      comity deploy upgrade --finalize
    """
    from comity.ops.deploy.programs import Release
    from comity.ops.deploy.upgrade import plan_upgrade

    if wheel is None and not finalize:
        fail("deploy upgrade", "name a wheel, or pass --finalize", 2)

    def make_plan(deployment: Deployment) -> Plan:
        return plan_upgrade(deployment, Release.at(wheel) if wheel else None, finalize=finalize)

    return make_plan


@task
def rollback() -> Planner:
    """Return to the release before the last upgrade, unless that is finalized.

    \b
    Example:
      comity deploy rollback
    """
    from comity.ops.deploy.upgrade import plan_rollback

    return plan_rollback


@task
def undo(
    event: Annotated[
        int | None, typer.Argument(min=1, help="A number from `comity backup events`. Default: the latest.")
    ] = None,
    database: Annotated[int | None, typer.Option(min=0, help="Restore only this database.")] = None,
    keyspace: Annotated[str, typer.Option(help="Restore only this keyspace.")] = "",
    partial: Annotated[
        bool, typer.Option("--partial", help="Restore what the backup has, even if that is not everything.")
    ] = False,
) -> Planner:
    """Undo a flush, swap or drop in the running cluster, from its backup.

    It lists the later writes that it would replace, and asks.

    \b
    Example:
      comity deploy undo
      comity deploy undo 7 --database 1
    """
    from comity.ops.deploy.undo import plan_undo

    options = []
    if database is not None:
        options.append(f"--database={database}")
    if keyspace:
        options.append(f"--keyspace={keyspace}")
    if partial:
        options.append("--partial")

    def make_plan(deployment: Deployment) -> Plan:
        return plan_undo(deployment, event, options)

    return make_plan


@task
def restore(
    hosts: RestoredHosts = None,
    at: RecoveryTimeOption = "",
    source: Annotated[
        str, typer.Option("--from", metavar="URL", help="The backup to read. Default: the latest.")
    ] = "",
    backup: Annotated[
        str,
        typer.Option(
            metavar="URL", help="The new cluster's backup target. Default: a folder in the old one."
        ),
    ] = "",
    backup_env: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Environment variables for the backup. Default: as before."),
    ] = None,
    package: Annotated[
        Path | None,
        typer.Option(metavar="WHEEL", help="Put this wheel of comity, or folder of wheels, on all hosts."),
    ] = None,
    partial: Annotated[
        bool,
        typer.Option("--partial", help="Accept a recovery point in which some keyspaces lag."),
    ] = False,
    engines: Annotated[
        bool, typer.Option("--engines", help="Take over the keyspaces that are stored in external backends.")
    ] = False,
    skip_external: SkipExternalOption = False,
    users: UsersOption = None,
    again: Annotated[
        bool, typer.Option("--again", help="Begin a new restore instead of continuing the last one.")
    ] = False,
    practice: Annotated[
        bool, typer.Option("--practice", help="Only restore into a temporary directory, and stop nothing.")
    ] = False,
) -> Planner:
    """Replace the whole cluster with one that is restored from its backup.

    Nothing is stopped until the backup has been restored on one host. The old data is moved aside.

    \b
    Example:
      comity deploy restore --at "2026-12-17 10:31:05"
      comity deploy restore root@10.0.0.1 root@10.0.0.4 root@10.0.0.5 --package dist
    """
    from comity.ops.deploy.deployment import NewHost
    from comity.ops.deploy.restore.record import Request
    from comity.ops.deploy.restore.task import plan_restore

    def make_plan(deployment: Deployment) -> Plan:
        named = [NewHost.parse(each, deployment.ssh_user) for each in hosts or ()]
        addresses = tuple(sorted(each.address for each in named))
        request = Request(
            hosts=addresses,
            source=source,
            at=at,
            target=backup,
            partial=partial,
            engines=engines,
            practice=practice,
            skip_external=skip_external,
            users=users.value if users else "",
        )
        return plan_restore(
            deployment, named, request, package=package, backup_options=backup_env, again=again
        )

    return make_plan
