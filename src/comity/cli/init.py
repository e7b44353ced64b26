"""`comity init`: create the CA, certificates and admin user for a secure cluster."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

import typer

from comity.cli.errors import fail
from comity.parsing.addresses import join_address


def init(
    directory: Annotated[
        Path, typer.Argument(help="The directory to create. It must not contain a CA.")
    ] = Path("comity-secrets"),
    at: Annotated[
        list[str] | None,
        typer.Option(
            "--at",
            metavar="N=HOST[,HOST]",
            help="A node ID and the host names or IP addresses in its certificate. Repeat for each node. "
            "Default: three nodes on localhost.",
        ),
    ] = None,
    cluster: Annotated[str, typer.Option(help="The cluster name.")] = "comity",
) -> None:
    """Create a certificate authority (CA), node certificates, a cluster key and an admin user.

    Start each node with its own subdirectory: comity serve --secrets DIRECTORY/node-N.

    \b
    Example:
      comity init --at 1=db1.example.com --at 2=db2.example.com --at 3=db3.example.com
    """
    from comity.server.errors import SettingsError
    from comity.server.pki_dir import ADMIN, create_pki_directory

    try:
        nodes = hosts_of(at or [f"{number}=localhost,127.0.0.1,::1" for number in (1, 2, 3)])
        _, password = create_pki_directory(directory, cluster, nodes)
    except (SettingsError, ValueError) as error:
        fail("init", str(error), 2)
    first, hosts = next(iter(nodes.items()))
    address = join_address(hosts[0], 6379)
    typer.echo(
        f"""created {directory}: a CA and certificates for nodes {", ".join(map(str, nodes))}

password of the user {ADMIN} (shown only once): {password}

next steps:
  copy only {directory}/node-N to node N; keep {directory}/ca.key off the nodes
  comity serve --node {first} --secrets {directory}/node-{first} --redis {shlex.quote(address)} ...
  export COMITY_CA={directory}/ca.crt COMITY_URL='rediss://{ADMIN}:{password}@{address}'
  comity status

to start from a backup, run this on node {first} before any node starts:
  comity restore URL --config FILE
  (if the backup has users, log in with their passwords, not with the one above)
"""
    )


def hosts_of(words: list[str]) -> dict[int, list[str]]:
    """Parse `NODE=HOST,HOST` arguments into hosts by node ID. Raise `ValueError` for invalid input."""
    from comity.server.certificates import check_host

    found: dict[int, list[str]] = {}
    for word in words:
        number, equals, hosts = word.partition("=")
        named = [host.strip() for host in hosts.split(",") if host.strip()]
        if not equals or not number.isdigit() or not int(number) or not named:
            raise ValueError(f"--at {word!r} must be N=HOST, such as 1=db1.example.com,10.0.0.1")
        for host in named:
            check_host(host)
        found[int(number)] = named
    return found
