"""`comity rebuild`: replace a damaged node with a copy from the other replicas."""

import sys
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from comity.cli.errors import exit_on_error
from comity.cli.options import Url
from comity.cli.password_input import ask_password
from comity.cli.value_options import duration_option
from comity.ops.cluster_lookup import DEFAULT_DATA_DIR
from comity.ops.errors import CommandError
from comity.ops.own_node import INSTALLED_CONFIG, own_config, own_settings
from comity.ops.rebuild.cluster_state import REBUILD_ID_STEP
from comity.ops.rebuild.procedure import rebuild_node
from comity.server.config import ServerConfig, load
from comity.server.errors import StartError


def rebuild(
    node: Annotated[int, typer.Argument(min=1, help="Node ID, as in the node's configuration.")],
    data: Annotated[
        Path | None,
        typer.Option(
            help="Data directory of the node, or of `comity up`. Defaults to comity-data, or else that of "
            "the node's configuration."
        ),
    ] = None,
    url: Url = "",
    force: Annotated[
        bool,
        typer.Option(
            "--force", help="Rebuild even if the node is healthy or all cluster addresses have changed."
        ),
    ] = False,
    seconds: Annotated[
        int, duration_option("Seconds to wait for the node to catch up.", least=0, whole=True)
    ] = 3600,
    config: Annotated[
        str | None, typer.Option(help=f"The node's configuration file. Defaults to {INSTALLED_CONFIG}.")
    ] = None,
) -> None:
    """Rebuild a node with lost or corrupt data from the other replicas.

    Run this on the node's machine. The node keeps its configuration and addresses and gets a new node ID.
    Its damaged files are kept. The command changes nothing if a keyspace would lose its quorum. If it is
    interrupted, run it again. It asks for the password of admin if it has no other login.

    \b
    Example:
        comity rebuild 3 --data /var/lib/comity
    """
    with exit_on_error("rebuild"):
        settings = _settings_of(node, data, config)
        ask = partial(ask_password, "rebuild", "comity login URL", "password of admin")
        rebuild_node(
            node,
            data or (Path(settings.data) if settings else DEFAULT_DATA_DIR),
            url,
            force=force,
            timeout_s=seconds,
            report=typer.echo,
            settings=settings,
            ask_password=ask if sys.stdin is not None and sys.stdin.isatty() else None,
        )


def _settings_of(node: int, data: Path | None, config: str | None) -> ServerConfig | None:
    """Return the settings of the node to rebuild, or None if they are unknown. Raises `CommandError`."""
    try:
        settings = load(config, {}) if config else own_settings()
    except StartError as error:
        raise CommandError(str(error), 2) from None
    if settings is None:
        return None
    is_same_node = (settings.node - node) % REBUILD_ID_STEP == 0
    if not config and (data or DEFAULT_DATA_DIR.exists()):
        is_same_directory = (data or DEFAULT_DATA_DIR).resolve() == Path(settings.data).resolve()
        return settings if is_same_node and is_same_directory else None
    if not is_same_node:
        raise CommandError(
            f"{config or own_config()} configures node {settings.node}, not {node}; run this on the machine "
            f"of node {node}, or pass its --config. Nothing was changed",
            2,
        )
    return settings
