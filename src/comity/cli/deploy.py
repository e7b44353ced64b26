"""`comity deploy`: one command for each task of a cluster. `comity.ops.deploy` says how to add one."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from comity.cli.errors import exit_on_error
from comity.cli.options import DEFAULT_SECRETS_DIR
from comity.cli.value_options import duration_option
from comity.ops.errors import CommandError
from comity.ops.hosts.layout import ETCD_PORT, MAX_NODES_PER_HOST

if TYPE_CHECKING:
    from comity.ops.deploy.deployment import Deployment
    from comity.ops.deploy.plan import Plan

app = typer.Typer(add_completion=False, help="Install and maintain a cluster over SSH.")

Secrets = Annotated[
    Path,
    typer.Option("--secrets", help="The directory with the cluster's keys.", envvar="COMITY_AUTHORITY"),
]
Yes = Annotated[bool, typer.Option("--yes", help="Do not ask before a step that loses data.")]
DryRun = Annotated[
    bool, typer.Option("--dry-run", help="Check the hosts and show the plan, but change nothing.")
]
Timeout = Annotated[
    float | None,
    duration_option(
        "Seconds to wait for the cluster at each step. Default: ten minutes without progress.", least=1
    ),
]
SshUser = Annotated[
    str,
    typer.Option(
        metavar="USER",
        help="Log in to the cluster's hosts as this user from now on. Default: as before, or root.",
    ),
]
BackupHost = Annotated[
    str,
    typer.Option(metavar="[USER@]HOST", help="The backup's host. Default: its present one, or a node's."),
]
HOST_HELP = "An SSH login. The node listens on HOST. Add further names for its certificate as HOST,NAME."
NodeHost = Annotated[str, typer.Argument(metavar="[USER@]HOST", help=HOST_HELP)]
NodeId = Annotated[int, typer.Argument(min=1, help="The node ID.")]
Package = Annotated[
    Path | None,
    typer.Option(
        metavar="WHEEL",
        help="The wheel of comity for new hosts, or a folder with it and the wheels of its dependencies.",
    ),
]
Planner = Callable[["Deployment"], "Plan"]


def run_task(
    name: str,
    make_plan: Planner,
    *,
    secrets: Secrets = DEFAULT_SECRETS_DIR,
    ssh_user: SshUser = "",
    backup_host: BackupHost = "",
    yes: Yes = False,
    dry_run: DryRun = False,
    timeout: Timeout = None,
) -> None:
    """Make a task's plan, show it and run it. The arguments after `make_plan` are every task's options."""
    from comity.ops.deploy import records
    from comity.ops.deploy.deployment import Deployment
    from comity.ops.deploy.faults import naming_faults
    from comity.ops.deploy.restore.task import require_finished

    deployment = Deployment(secrets, typer.echo, timeout, ssh_user, backup_host)
    with exit_on_error(f"deploy {name}"), deployment.locked():
        try:
            records.catch_up(deployment)
            if name not in records.TASKS_DURING_A_RESTORE:
                require_finished(deployment)
            with naming_faults(deployment):
                plan = make_plan(deployment)
        except (CommandError, OSError) as error:
            code = error.exit_code if isinstance(error, CommandError) else 1
            raise CommandError(f"{error}\nnothing was changed", code) from None
        plan.show(typer.echo)
        if dry_run:
            typer.echo("dry run: nothing was changed")
            return
        with naming_faults(deployment):
            records.run(deployment, name, plan, lambda: yes or _confirm())


def _confirm() -> bool:
    if not sys.stdin.isatty():
        raise CommandError("there is no terminal to ask on; nothing was changed; to agree, pass --yes", 2)
    return typer.confirm("continue?")


def task(prepare: Callable[..., Planner]) -> Callable[..., None]:
    """Register a command with the name, help and parameters of `prepare`, and the options of `run_task`."""
    own = inspect.signature(prepare, eval_str=True).parameters
    _name, _make_plan, *common = inspect.signature(run_task, eval_str=True).parameters.values()

    def command(**options: Any) -> None:
        make_plan = prepare(**{name: options.pop(name) for name in own})
        run_task(prepare.__name__, make_plan, **options)

    command.__doc__ = prepare.__doc__
    command.__signature__ = inspect.Signature([*own.values(), *common])  # type: ignore[attr-defined]
    return app.command(prepare.__name__)(command)


@task
def install(
    hosts: Annotated[list[str] | None, typer.Argument(metavar="[USER@]HOST...", help=HOST_HELP)] = None,
    package: Package = None,
    backup: Annotated[
        str, typer.Option(metavar="URL", help="Also run an encrypted backup to this target.")
    ] = "",
    backup_env: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Environment variables for the backup, such as a bucket's credentials."
        ),
    ] = None,
    cluster: Annotated[str, typer.Option(help="The name of a new cluster. Default: comity.")] = "",
    nodes_per_host: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=MAX_NODES_PER_HOST,
            metavar="N",
            help="Run this many nodes on each host of a new cluster, with a shard for each. This helps only "
            "Redis Cluster clients, or applications that use different databases. Default: 1.",
        ),
    ] = None,
    etcd: Annotated[
        bool | None,
        typer.Option("--etcd/--no-etcd", help="Serve etcd's API on each server's host. Default: as before."),
    ] = None,
    etcd_port: Annotated[
        int | None,
        typer.Option(
            min=1024, max=65535, metavar="PORT", help=f"Like --etcd, on this port. Default: {ETCD_PORT}."
        ),
    ] = None,
) -> Planner:
    """Install a cluster with TLS, users and encrypted data files, and save a profile for it.

    A host with a TPM seals its keys with it. The summary says what the encryption protects.

    For an existing cluster, omit the hosts to save its profile, or to change its backup or its etcd fronts.

    \b
    Example:
      comity deploy install root@10.0.0.1 root@10.0.0.2 root@10.0.0.3 --package WHEEL
      comity deploy install --backup s3://backups/comity --backup-env bucket.env
      comity deploy install --etcd
    """
    from comity.ops.deploy import fronts
    from comity.ops.deploy.deployment import NewHost
    from comity.ops.deploy.install import plan_install

    def make_plan(deployment: Deployment) -> Plan:
        if etcd is False and etcd_port:
            raise CommandError("--no-etcd and --etcd-port cannot be combined; pass only one", 2)
        usual_port = (fronts.port_of(deployment) or ETCD_PORT) if etcd else None
        return plan_install(
            deployment,
            [NewHost.parse(each, deployment.ssh_user) for each in hosts or ()],
            cluster=cluster,
            target=backup,
            backup_options=backup_env,
            package=package,
            per_host=nodes_per_host,
            etcd_port=0 if etcd is False else etcd_port or usual_port,
        )

    return make_plan


@task
def add(
    host: NodeHost,
    package: Package = None,
    gateway: Annotated[
        bool,
        typer.Option("--gateway", help="Install a gateway, which never votes. Repeat this to bring it back."),
    ] = False,
    move_database: Annotated[
        bool,
        typer.Option(
            "--move-database-0", help="With --gateway: first move database 0 to where no gateway stores it."
        ),
    ] = False,
) -> Planner:
    """Add a host, with as many nodes as each other host has, or with a gateway.

    \b
    Example:
      comity deploy add root@10.0.0.4 --package WHEEL
      comity deploy add --gateway root@10.0.0.9 --move-database-0 --package WHEEL
    """
    from comity.ops.deploy import gateway_tasks
    from comity.ops.deploy.deployment import NewHost
    from comity.ops.deploy.membership import plan_add

    def make_plan(deployment: Deployment) -> Plan:
        new = NewHost.parse(host, deployment.ssh_user)
        if gateway:
            return gateway_tasks.plan_add(deployment, new, package, move_database=move_database)
        if move_database:
            raise CommandError("--move-database-0 needs --gateway", 2)
        return plan_add(deployment, new, package)

    return make_plan


@task
def rebuild(
    node: NodeId,
    force: Annotated[bool, typer.Option("--force", help="Rebuild the node even if it is healthy.")] = False,
    package: Package = None,
) -> Planner:
    """Rebuild a node whose data is lost or damaged, on the same host.

    The node gets a new ID, and copies its data from the others. Its old files are kept.

    \b
    Example:
      comity deploy rebuild 3
    """
    from comity.ops.deploy.rebuild import plan_rebuild

    def make_plan(deployment: Deployment) -> Plan:
        return plan_rebuild(deployment, node, force=force, package=package)

    return make_plan


@task
def replace(
    node: NodeId,
    host: NodeHost,
    package: Package = None,
) -> Planner:
    """Replace a node and any others on its host, working or not, with nodes on a new host.

    A gateway is replaced with a gateway.

    \b
    Example:
      comity deploy replace 3 root@10.0.0.4 --package WHEEL
    """
    from comity.ops.deploy import gateway_tasks
    from comity.ops.deploy.deployment import NewHost
    from comity.ops.deploy.membership import plan_replace

    def make_plan(deployment: Deployment) -> Plan:
        new = NewHost.parse(host, deployment.ssh_user)
        if gateway_tasks.is_gateway(deployment, node, new):
            return gateway_tasks.plan_replace(deployment, node, new, package)
        return plan_replace(deployment, node, new, package)

    return make_plan


@task
def renew(
    within: Annotated[
        int,
        duration_option("Renew certificates that expire within this many days.", "d", least=0, whole=True),
    ] = 30,
) -> Planner:
    """Renew the certificates that expire soon, and deliver them and any revocations.

    No node restarts.

    \b
    Example:
      comity deploy renew
    """
    from comity.ops.deploy.renew import plan_renew

    def make_plan(deployment: Deployment) -> Plan:
        return plan_renew(deployment, within)

    return make_plan


@task
def uninstall() -> Planner:
    """Stop the nodes and the backup for good, and move their files aside.

    \b
    Example:
      comity deploy uninstall
    """
    from comity.ops.deploy.uninstall import plan_uninstall

    return plan_uninstall
