"""`comity certs`: issue, renew, list and revoke node and user certificates."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from comity.cli.errors import exit_on_error, fail
from comity.cli.init import hosts_of
from comity.cli.options import DEFAULT_SECRETS_DIR, AsJson, Url
from comity.cli.value_options import duration_option
from comity.observe.tables import format_table

if TYPE_CHECKING:
    from comity.server.pki_dir import PkiDirectory

app = typer.Typer(add_completion=False, help="Issue, renew, list or revoke TLS certificates.")
Directory = Annotated[
    Path,
    typer.Option("--secrets", help="The CA directory created by `comity init`.", envvar="COMITY_AUTHORITY"),
]
Days = Annotated[int, duration_option("Validity period in days.", "d", least=1, most=3650, whole=True)]


def _open_pki(directory: Path) -> PkiDirectory:
    from comity.server.errors import SettingsError
    from comity.server.pki_dir import PkiDirectory

    try:
        return PkiDirectory(directory)
    except SettingsError as error:
        fail("certs", str(error), 2)


def _encryption_key_hint(secrets: Path) -> str:
    """Return a reminder of the key for encryption at rest, which the operator creates and distributes."""
    key = secrets / "encryption.key"  # The name that the manual gives it.
    if key.exists():
        return f"also copy {key}, which is not in that directory: the node needs it for --encryption-key"
    return "if the nodes use --encryption-key, this one needs a key too; that directory has none"


def _issue_node(pki: PkiDirectory, node: int, hosts: list[str], days: int) -> None:
    from comity.ops.hosts.nodes import address_of, has_installers, write_node_folder
    from comity.ops.hosts.rendering import install_command

    created, host = pki.issue_node(node, hosts, days), address_of(hosts)
    # With a key of the operator's own, the nodes were not set up by the installers.
    if not (host and has_installers(pki)) or (pki.path / "encryption.key").exists():
        typer.echo(f"created {created}: copy it to node {node} and pass it as --secrets")
        typer.echo(_encryption_key_hint(pki.path), err=True)
        typer.echo(f"next, if the node is new: comity member add {node} PEER REDIS", err=True)
        return
    add_command = write_node_folder(pki, node)
    typer.echo(f"created {created}: the secrets, settings and installer of node {node}")
    if add_command:
        install = install_command(created, host, "--join-token", "TOKEN")
        typer.echo(f"next, if the node is new: {add_command}\nthen, with its token: {install}", err=True)
    else:
        typer.echo(f"next: {install_command(created, host)}", err=True)


@app.command()
def issue(
    who: Annotated[str, typer.Argument(help="N=HOST[,HOST] for a node, or a user name.")],
    secrets: Directory = DEFAULT_SECRETS_DIR,
    days: Days = 365,
) -> None:
    """Issue a certificate for a node or a user.

    A node gets a folder like those of comity init. A client that presents a user certificate is logged in as
    that user, without a password.

    \b
    Example:
      comity certs issue 4=db4.example.com,10.0.0.4
      comity certs issue shop --days 90
    """
    pki = _open_pki(secrets)
    try:
        if "=" in who:
            ((node, hosts),) = hosts_of([who]).items()
            _issue_node(pki, node, hosts, days)
            return
    except ValueError as error:
        fail("certs", str(error).replace("--at ", ""), 2)
    if not who.isprintable() or "/" in who or len(who) > 200 or len(who.encode()) > 240:
        fail(
            "certs",
            f"{who!r} is not a valid user name; use at most 200 printable characters "
            "(240 bytes), without '/'",
            2,
        )
    path = pki.issue_user(who, days)
    typer.echo(
        f"created {path} and {path.with_suffix('.key').name}: pass them to redis-cli as --cert and --key"
    )


@app.command()
def renew(
    secrets: Directory = DEFAULT_SECRETS_DIR,
    within: Annotated[
        int,
        duration_option("Renew certificates that expire within this many days.", "d", least=0, whole=True),
    ] = 30,
    portable_names: Annotated[
        bool,
        typer.Option(
            "--portable-names",
            help="Reissue all certificates so that Go can parse them whatever the cluster's name. "
            "Upgrade every node first.",
        ),
    ] = False,
) -> None:
    """Renew the certificates that expire soon.

    Run each node's install.sh again, or copy the new files to its secrets directory. Nodes reload them
    without a restart.

    \b
    Example:
      comity certs renew --within 30
    """
    pki = _open_pki(secrets)
    pki.portable_names |= portable_names
    pki.create_revocation_list()
    renewed = pki.renew(sys.maxsize if portable_names else within)
    for each in renewed:
        typer.echo(f"renewed: {each.kind} {each.name}")
    if not renewed:
        typer.echo(f"no certificate expires within {within} days")


@app.command("list")
def list_(secrets: Directory = DEFAULT_SECRETS_DIR, as_json: AsJson = False) -> None:
    """List the issued certificates and their expiry dates.

    \b
    Example:
      comity certs list
    """
    if as_json:
        typer.echo(json.dumps([each._asdict() for each in _open_pki(secrets).issued], indent=1))
        return
    rows = [("subject", "serial", "expires", "")]
    issued = _open_pki(secrets).issued
    last = {(each.kind, each.name): each.serial for each in issued}
    for each in issued:
        ends = time.strftime("%Y-%m-%d", time.gmtime(each.ends_s))
        renewed = "" if last[each.kind, each.name] == each.serial else "renewed; valid until it expires"
        state = "revoked" if each.revoked else "expired" if each.ends_s < time.time() else renewed
        rows.append((f"{each.kind} {each.name}", each.serial, ends, state))
    for line in format_table(rows):
        typer.echo(line.rstrip())


@app.command()
def revoke(
    number: Annotated[
        str,
        typer.Argument(help="A serial number from `comity certs list`, or a subject such as 'node 3'."),
    ],
    secrets: Directory = DEFAULT_SECRETS_DIR,
    url: Url = "",
    offline: Annotated[
        bool,
        typer.Option(
            "--offline", help="Only write revoked.crl. A node accepts the certificate until it has that."
        ),
    ] = False,
) -> None:
    """Revoke one certificate, or all certificates of a node or user.

    In a cluster of `comity deploy`, this delivers the new revoked.crl. Otherwise, copy it to each node's
    secrets directory, and repeat the command. Exits with 1 until every node rejects the certificates.

    \b
    Example:
      comity certs revoke 'node 3'
      comity certs revoke 'user shop'
    """
    from comity.ops.revocation_check import require_rejected

    pki = _open_pki(secrets)
    if not (matching := [each for each in pki.issued if each.matches(number)]):
        fail("certs", f"no certificate matches {number!r}; see comity certs list", 2)
    if not all(each.revoked for each in matching):
        pki.revoke(number)
    for each in matching:
        typer.echo(f"listed in {secrets}/revoked.crl: {each.kind} {each.name}, {each.serial}")
    if offline:
        return
    with exit_on_error("certs"):
        require_rejected(pki, [each.serial for each in matching], _deliver_list(secrets) or url)
    typer.echo("revoked on every node")


def _deliver_list(secrets: Path) -> str:
    """Deliver the revocation list to a cluster of `comity deploy`, and return its URL, or "" for another."""
    from comity.cli.deploy import run_task
    from comity.ops.deploy.deployment import Deployment
    from comity.ops.deploy.description import DESCRIPTION_FILE
    from comity.ops.deploy.renew import plan_renew

    if not (secrets / DESCRIPTION_FILE).exists():
        return ""
    run_task("renew", lambda deployment: plan_renew(deployment, 0), secrets=secrets)
    return Deployment(secrets, typer.echo, None, "", "").cluster.url
