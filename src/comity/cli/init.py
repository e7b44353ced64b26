"""`comity init`: create the secrets of a secure cluster, and a folder to install on each host."""

import shlex
from pathlib import Path
from typing import Annotated

import typer

from comity.cli.errors import fail
from comity.parsing.addresses import join_address


def init(
    directory: Annotated[
        Path, typer.Argument(help="The directory to create. An existing CA is never replaced.")
    ] = Path("comity-secrets"),
    at: Annotated[
        list[str] | None,
        typer.Option(
            "--at",
            metavar="N=HOST[,HOST]",
            help="A node ID and the host names or IP addresses in its certificate. Repeat for each node. "
            "The node listens on the first. Default: three nodes on localhost.",
        ),
    ] = None,
    cluster: Annotated[str, typer.Option(help="The cluster name.")] = "comity",
    backup: Annotated[
        str,
        typer.Option(
            metavar="URL",
            help="Also write a folder that installs an encrypted backup to this target. Without --at, add "
            "that folder to an existing directory, or change its target.",
        ),
    ] = "",
) -> None:
    """Create a certificate authority (CA), an admin user, and a folder for each node.

    A folder has the node's secrets, settings, systemd unit and installer. Nodes that share a host get only
    their secrets: start each with comity serve --secrets DIRECTORY/node-N. To also install the nodes, use
    comity deploy install instead.

    \b
    Example:
      comity init --at 1=db1.example.com --at 2=db2.example.com --at 3=db3.example.com
      comity init --backup file:///var/backups/comity
    """
    from comity.backup.errors import BackupError
    from comity.server.errors import SettingsError

    try:
        if backup and not at:
            _add_backup(directory, backup)
        else:
            nodes = hosts_of(at or [f"{number}=localhost,127.0.0.1,::1" for number in (1, 2, 3)])
            _create(directory, cluster, nodes, backup)
    except (BackupError, SettingsError, ValueError) as error:
        fail("init", str(error), 2)


def _create(directory: Path, cluster: str, nodes: dict[int, list[str]], target: str) -> None:
    from comity.ops.hosts import backup
    from comity.ops.hosts.creation import create_directory, tolerance_warning
    from comity.ops.hosts.layout import PORTS
    from comity.ops.hosts.nodes import current_hosts, have_own_places
    from comity.ops.hosts.rendering import install_command
    from comity.server.pki_dir import ADMIN

    pki, password = create_directory(directory, cluster, nodes, target)
    if warning := tolerance_warning(len(nodes)):
        typer.echo(f"warning: {warning}", err=True)
    installable = have_own_places(nodes)
    first = next(iter(nodes))
    if installable:
        hosts = current_hosts(pki)
        address = ",".join(join_address(host, PORTS.redis) for host in hosts.values())
        steps = [install_command(directory / f"node-{node}", host) for node, host in hosts.items()]
        if target:
            steps.append(install_command(directory / backup.FOLDER, "BACKUP_HOST"))
    else:
        address = join_address(nodes[first][0], PORTS.redis)
        options = ["--secrets", f"{directory}/node-{first}", "--redis", address]
        steps = [
            f"copy only {directory}/node-N to node N (installers need a different host for each node)",
            f"comity serve --node {first} {shlex.join(options)} ...",
        ]
    install_first = "install with --no-start and " if installable else ""
    listed, authority = "\n  ".join(steps), shlex.quote(f"{directory}/ca.crt")
    typer.echo(
        f"""created {directory}: a CA and certificates for nodes {", ".join(map(str, nodes))}
store a copy of it in a safe place, and keep {directory}/ca.key off the nodes

password of the user {ADMIN} (shown only once): {password}

next steps:
  {listed}
  export COMITY_CA={authority} COMITY_URL='rediss://{ADMIN}:{password}@{address}'
  comity status
  comity config set comity-outage wait

connect applications through HAProxy or Sentinel, and turn off their clients' resending;
see comity manual operating/deployment

to start from a backup, {install_first}run this on node {first} before any node starts:
  comity restore URL --config FILE
  (if the backup has users, log in with their passwords, not with the one above)
"""
    )


def _add_backup(directory: Path, target: str) -> None:
    from comity.ops.hosts import backup
    from comity.ops.hosts.rendering import install_command
    from comity.server.pki_dir import PkiDirectory

    if not directory.exists():
        raise ValueError(f"{directory} does not exist; for a new cluster, name its nodes with --at")
    backup.write_backup_folder(PkiDirectory(directory), target)
    folder, password = directory / backup.FOLDER, shlex.quote(str(backup.password_file(directory)))
    typer.echo(
        f"""wrote {folder}; store a copy of its backup.key in a safe place

next steps (if a backup to another target is running, first run comity backup stop):
  comity user add --replace {backup.USER} {shlex.join(backup.RULES)} < {password}
  {install_command(folder, "BACKUP_HOST")}"""
    )


def hosts_of(words: list[str]) -> dict[int, list[str]]:
    """Parse `NODE=HOST,HOST` arguments into hosts by node ID. Raise `ValueError` for invalid input."""
    from comity.node.runtime.config import check_node_id
    from comity.server.certificates import check_host

    found: dict[int, list[str]] = {}
    for word in words:
        number, equals, hosts = word.partition("=")
        named = [host.strip() for host in hosts.split(",") if host.strip()]
        if not equals or not number.isdecimal() or not int(number) or not named:
            raise ValueError(f"--at {word!r} must be N=HOST, such as 1=db1.example.com,10.0.0.1")
        check_node_id(int(number))
        for host in named:
            check_host(host)
        if int(number) in found:
            raise ValueError(
                f"node {number} is named twice; give each node its own ID, and list its hosts as N=HOST,HOST"
            )
        found[int(number)] = named
    return found
