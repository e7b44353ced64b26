"""`comity deploy`: one command for each task of a cluster. `comity.ops.deploy` says how to add one."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from comity.cli.certs import DEFAULT_SECRETS_DIR
from comity.cli.errors import exit_on_error
from comity.cli.value_options import duration_option
from comity.ops.errors import CommandError

if TYPE_CHECKING:
    from comity.ops.deploy.deployment import Deployment
    from comity.ops.deploy.plan import Plan

app = typer.Typer(add_completion=False, help="Install and maintain a cluster over SSH.")

DEFAULT_TIMEOUT_S = 600.0
Secrets = Annotated[
    Path,
    typer.Option("--secrets", help="The directory with the cluster's keys.", envvar="COMITY_AUTHORITY"),
]
Yes = Annotated[bool, typer.Option("--yes", help="Do not ask before a step that loses data.")]
DryRun = Annotated[
    bool, typer.Option("--dry-run", help="Check the hosts and show the plan, but change nothing.")
]
Timeout = Annotated[float, duration_option("Seconds to wait for the cluster at each step.", least=1)]
SshUser = Annotated[
    str,
    typer.Option(
        metavar="USER",
        help="Log in to the cluster's hosts as this user from now on. Default: as before, or root.",
    ),
]
BackupHost = Annotated[
    str,
    typer.Option(metavar="[USER@]HOST", help="The backup's host. Default: as before, or that of a node."),
]


def run_task(
    name: str,
    make_plan: Callable[[Deployment], Plan],
    secrets: Path = DEFAULT_SECRETS_DIR,
    *,
    yes: bool,
    dry_run: bool,
    timeout: float,
    ssh_user: str = "",
    backup_host: str = "",
) -> None:
    """Make a task's plan, show it and run it. The arguments after `make_plan` are every task's options."""
    from comity.ops.deploy.deployment import Deployment

    deployment = Deployment(secrets, typer.echo, timeout, ssh_user, backup_host)
    with exit_on_error(f"deploy {name}"), deployment.locked():
        try:
            plan = make_plan(deployment)
        except (CommandError, OSError) as error:
            code = error.exit_code if isinstance(error, CommandError) else 1
            raise CommandError(f"{error}\nnothing was changed", code) from None
        plan.show(typer.echo)
        if dry_run:
            typer.echo("dry run: nothing was changed")
            return
        plan.run(typer.echo, lambda: yes or _confirm())
        deployment.save_logins()


def _confirm() -> bool:
    if not sys.stdin.isatty():
        raise CommandError("there is no terminal to ask on; nothing was changed; to agree, pass --yes", 2)
    return typer.confirm("continue?")
