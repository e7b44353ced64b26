"""The tasks of `comity deploy` that change the nodes' settings, stop or start them, or remove one."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from comity.cli.deploy import NodeId, Planner, task
from comity.cli.deploy_releases import app

if TYPE_CHECKING:
    from comity.ops.deploy.deployment import Deployment
    from comity.ops.deploy.plan import Plan

__all__ = ["app"]

OnlyNode = Annotated[
    int | None, typer.Option("--on", min=1, metavar="NODE", help="Only this node. Default: all.")
]


@task
def configure(
    settings: Annotated[
        list[str] | None, typer.Argument(metavar="NAME=VALUE...", help="Settings of the configuration file.")
    ] = None,
    unset: Annotated[
        list[str] | None, typer.Option(metavar="NAME", help="Return a setting to its default. Repeatable.")
    ] = None,
    node: OnlyNode = None,
) -> Planner:
    """Change the nodes' settings, and restart one node at a time.

    Each host checks the settings first. A node that does not come back gets its old ones.

    \b
    Example:
      comity deploy configure memory_bytes=2gb bounds.connections=5000
      comity deploy configure labels=zone=a --on 1
      comity deploy configure --unset memory_bytes
    """
    from comity.ops.deploy.configure import plan_configure
    from comity.ops.deploy.settings_edits import parse_changes

    return lambda deployment: plan_configure(deployment, parse_changes(settings or (), unset or ()), node)


@task
def restart(node: OnlyNode = None) -> Planner:
    """Check the nodes' settings, and restart one node at a time.

    \b
    Example:
      comity deploy restart
    """
    from comity.ops.deploy.configure import plan_restart

    return partial(plan_restart, node=node)


@task
def stop(
    skip_backup: Annotated[
        bool, typer.Option("--skip-backup", help="Do not wait until the backup has the last writes.")
    ] = False,
) -> Planner:
    """Stop the whole cluster, once the backup has the last writes.

    The services start again when their hosts boot.

    \b
    Example:
      comity deploy stop
    """
    from comity.ops.deploy.power import plan_stop

    return partial(plan_stop, skips_backup=skip_backup)


@task
def start() -> Planner:
    """Start the nodes, gateways and backup that are not running, and test them.

    \b
    Example:
      comity deploy start
    """
    from comity.ops.deploy.power import plan_start

    return plan_start


@task
def remove(node: NodeId) -> Planner:
    """Remove a node and any others on its host, working or not.

    \b
    Example:
      comity deploy remove 4
    """
    from comity.ops.deploy import gateway_tasks
    from comity.ops.deploy.membership import plan_remove

    def make_plan(deployment: Deployment) -> Plan:
        if gateway_tasks.is_gateway(deployment, node):
            return gateway_tasks.plan_remove(deployment, node)
        return plan_remove(deployment, node)

    return make_plan
