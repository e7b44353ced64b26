"""`comity encryption-keys`: rotate the keys that encrypt a node's data at rest."""

import os
from pathlib import Path
from typing import Annotated

import typer

from comity.cli.errors import fail

app = typer.Typer(add_completion=False, help="Rotate the keys for encryption at rest.")


@app.command("rotate")
def change(
    data: Annotated[Path, typer.Option(help="The node's data directory.")],
    encryption_key: Annotated[
        str, typer.Option(help="The current master key: file:PATH, env:NAME or command:COMMAND.")
    ],
    to: Annotated[str, typer.Option(help="The new master key. Default: keep the current one.")] = "",
) -> None:
    """Rotate a node's data key and, with --to, its master key.

    New writes use the new data key, and existing data stays readable. A running node loads the new data
    key within seconds. After --to, restart the node with the new master key. Run as root, this gives
    the new key's file to the owner of --data, if that account cannot read it.

    \b
    Example:
      comity encryption-keys rotate --data /var/lib/comity --encryption-key file:old.key --to file:new.key
    """
    from comity.server.encryption import DataKeys, is_encrypted
    from comity.server.errors import StartError
    from comity.system.files import let_owner_read

    if not is_encrypted(str(data)):
        fail("encryption-keys", f"{data} is not encrypted; see --encryption-key of comity serve", 2)
    file = Path(to.removeprefix("file:"))
    if to.startswith("file:") and os.path.exists(file) and not let_owner_read(file, data):
        problem = f"the owner of {data} cannot read {to}, so the node could not start with it"
        fail("encryption-keys", f"{problem}; no key was changed. Put it into the node's secrets directory", 2)
    try:
        number = DataKeys(str(data), encryption_key, created=False).rotate(to)
    except StartError as error:
        fail("encryption-keys", str(error), 2)
    except OSError as error:
        fail("encryption-keys", f"cannot replace the key file in {data}: {error.strerror}", 1)
    typer.echo(
        f"rotated to data key {number}" + (f"; restart the node with --encryption-key {to}" if to else "")
    )


@app.command("cluster-key")
def cluster_key(
    data: Annotated[Path, typer.Option(help="The node's data directory.")],
    encryption_key: Annotated[
        str, typer.Option(help="Its master key: file:PATH, env:NAME or command:COMMAND.")
    ],
) -> None:
    """Print the cluster key that is stored in an encrypted data directory.

    \b
    Example:
      comity encryption-keys cluster-key --data /var/lib/comity --encryption-key file:master.key
    """
    from comity.server.encryption import DataKeys, is_encrypted
    from comity.server.errors import StartError
    from comity.server.peers.cluster_key import ClusterKeyFile

    if not is_encrypted(str(data)):
        fail("encryption-keys", f"{data} is not encrypted; read its file cluster.key instead", 2)
    secret = ClusterKeyFile()
    try:
        secret.use_directory(str(data), DataKeys(str(data), encryption_key, created=False).cipher())
    except StartError as error:
        fail("encryption-keys", str(error), 2)
    if not secret.text:
        fail(
            "encryption-keys",
            f"{data} has no cluster key; look in the node's secrets, or ask another member",
            1,
        )
    typer.echo(secret.text)
