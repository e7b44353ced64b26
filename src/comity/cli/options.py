"""Options shared by several commands, declared once so that they have the same name everywhere.

The options that define a keyspace are named after the arguments of KEYSPACE CREATE.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import typer

DEFAULT_SECRETS_DIR = Path("comity-secrets")


def complete_from(*words: str) -> Callable[[], list[str]]:
    """Return a shell-completion callback that offers these values."""
    return lambda: list(words)


def diagram_suffix_check(*suffixes: str) -> Callable[[Path | None], Path | None]:
    """Return the callback of a `--diagram` option. It warns if the name suggests another file format."""

    def checked(path: Path | None) -> Path | None:
        if path is not None and path.suffix.lower() not in ("", *suffixes):
            typer.echo(f"warning: {path} will contain SVG, although its name ends in {path.suffix}", err=True)
        return path

    return checked


def _protocols() -> list[str]:
    from comity.protocols import load

    return sorted(load())


def _consistency_levels() -> list[str]:
    from comity.keyspaces.options import LEVELS

    return list(LEVELS)


def _keyspaces(ctx: typer.Context) -> list[str]:
    """Return the keyspace names of the cluster at --url for shell completion, or none if it is
    unreachable.
    """
    from comity.ops.redis_connection import keyspace_names

    return keyspace_names(ctx.params.get("url") or "")


Url = Annotated[
    str,
    typer.Option(
        "--url",
        envvar="COMITY_URL",
        show_envvar=True,
        metavar="redis://HOST:PORT",
        help="Redis address of a node, or several comma-separated addresses for failover. "
        "Defaults to the local cluster of `comity up`, or else that of `comity login`.",
    ),
]
KeyspaceName = Annotated[
    str,
    typer.Argument(
        help="Keyspace name. The keyspace holds the keys that start with 'NAME:'.", autocompletion=_keyspaces
    ),
]
Keyspace = Annotated[str, typer.Option(help="Keyspace name.", autocompletion=_keyspaces)]
Replication = Annotated[
    str,
    typer.Option(
        help="Replication mode: raft, primary-backup, chain, paxos, quorum, gossip, byzantine or engine.",
        autocompletion=_protocols,
    ),
]
Consistency = Annotated[
    str,
    typer.Option(
        help="Default consistency level: linearizable, sequential, causal, session or eventual. "
        "Defaults to the strongest that the replication mode supports.",
        autocompletion=_consistency_levels,
    ),
]
ProtocolOption = Annotated[
    list[str] | None,
    typer.Option("--option", metavar="NAME=VALUE", help="An option of the replication mode. Repeatable."),
]
ENGINE = typer.Option(
    help="Storage engine: rocksdb, or memory (not persistent).",
    autocompletion=complete_from("rocksdb", "memory"),
)
Engine = Annotated[str, ENGINE]
Config = Annotated[str | None, typer.Option(help="TOML configuration file.")]
StaticKeyspaces = Annotated[
    str | None,
    typer.Option("--keyspaces", help="Static Raft keyspaces in addition to 'default', comma-separated."),
]
ConfiguredKeyspaces = Annotated[
    list[str] | None,
    typer.Option(
        "--keyspace",
        metavar="NAME=REPLICATION[:CONSISTENCY]",
        help="Create this keyspace if it is missing, such as carts=gossip:causal. Repeatable.",
    ),
]
ProtocolSources = Annotated[
    list[str] | None,
    typer.Option(
        "--protocol",
        metavar="SOURCE",
        help="Load a custom protocol from ./file.py, ./folder or an entry point. Repeatable.",
    ),
]
Jobs = Annotated[int, typer.Option(min=0, help="Number of worker processes; 0 means one per CPU core.")]
Backend = Annotated[
    str,
    typer.Option(
        help="Where workers run: loky (this machine), dask or ray.",
        autocompletion=complete_from("loky", "dask", "ray"),
    ),
]
Address = Annotated[
    str,
    typer.Option(
        metavar="tcp://HOST:PORT",
        help="Scheduler address for --backend dask. Without it, workers start locally.",
    ),
]
"""The `--address` option: the address of the Dask scheduler."""
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON instead of text.")]
Output = Annotated[Path | None, typer.Option(help="Also write the results to this file as JSON.")]
