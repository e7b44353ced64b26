"""`comity serve`: run one node, configured by flags, environment variables and a TOML file."""

from __future__ import annotations

import os
import sys
import time
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer
from msgspec.structs import replace

from comity.cli.options import (
    ENGINE,
    Config,
    ConfiguredKeyspaces,
    ProtocolSources,
    StaticKeyspaces,
    complete_from,
)
from comity.cli.secret_arguments import execute_again
from comity.server.errors import StartError

if TYPE_CHECKING:
    from comity.server.node import Node

Text = Annotated[str | None, typer.Option()]

_BACKEND = typer.Option(
    metavar="URL", help="Keep all keys in this PostgreSQL database or etcd, and nothing on the local disk."
)
_SET = typer.Option("--set", metavar="NAME=VALUE", help="With --backend: a runtime setting. Repeatable.")
_STOP_WITH_STDIN = typer.Option(
    "--stop-with-stdin", help="Stop when standard input is closed, for example when the parent process dies."
)
_UNENCRYPTED = typer.Option(
    "--unencrypted", help="Join without an encryption key, even if all voters encrypt their data."
)
_GATEWAY = typer.Option(
    "--gateway", help="Run as a gateway that forwards commands to the cluster at --members."
)
_RAISE_FORMAT = typer.Option(
    "--raise-format", help="Upgrade the data of an old release although a member is lost for good."
)
_WITH_DATABASE_0 = typer.Option(
    "--with-database-0", help="With --gateway: join even if the gateway then stores all of database 0."
)
_SENTINEL_PORT = typer.Option(help="Port on which the node reports that it is a sentinel; 0 disables it.")
_SENTINEL_MASTER = typer.Option(help="Master name under which Sentinel clients also find `default`.")
_SENTINEL_WITHOUT_PASSWORD = typer.Option(
    "--sentinel-without-password", help="Let clients of --sentinel-port find the master without logging in."
)


def serve(
    config: Config = None,
    node: Annotated[int | None, typer.Option(help="Node ID, 1 or higher.")] = None,
    cluster: Annotated[
        str | None, typer.Option(help="Cluster name. Peers with a different name are rejected.")
    ] = None,
    data: Annotated[str | None, typer.Option(help="The data directory.")] = None,
    engine: Annotated[str | None, ENGINE] = None,
    redis: Annotated[str | None, typer.Option(help="host:port to listen on for Redis clients.")] = None,
    peer: Annotated[str | None, typer.Option(help="host:port to listen on for peer connections.")] = None,
    admin: Annotated[
        str | None,
        typer.Option(
            help="host:port for the dashboard, /health, /status and /metrics; '' disables the admin port."
        ),
    ] = None,
    admin_hosts: Annotated[
        str | None,
        typer.Option(
            help="Extra host names that the admin port accepts, such as a proxy's; comma-separated."
        ),
    ] = None,
    key_browser: Annotated[
        str | None,
        typer.Option(help="Where the admin port shows keys: auto, on (also through a proxy) or off."),
    ] = None,
    members: Annotated[
        str | None, typer.Option(help="Initial members: 1=PEER/REDIS,2=PEER/REDIS,... (each a host:port).")
    ] = None,
    key_file: Annotated[
        str | None,
        typer.Option(
            "--cluster-key-file",
            help="File with the shared secret that authenticates peers. By default the cluster "
            "generates one.",
        ),
    ] = None,
    secrets: Annotated[
        str | None,
        typer.Option(
            help="This node's directory from `comity init`. Enables TLS on all ports and authentication."
        ),
    ] = None,
    tls: Annotated[
        str | None,
        typer.Option(
            help="'on' requires TLS. 'optional' also accepts plaintext, for migrating a cluster to TLS.",
            autocompletion=complete_from("on", "optional"),
        ),
    ] = None,
    insecure: Annotated[
        bool | None,
        typer.Option("--insecure", help="Allow non-loopback addresses without TLS and authentication."),
    ] = None,
    invitation: Annotated[
        str | None,
        typer.Option(
            "--join-token", help="The join token that `comity member add` printed. Implies --joining."
        ),
    ] = None,
    encryption_key: Annotated[
        str | None,
        typer.Option(
            help="Enable encryption at rest with a 32-byte key from file:PATH, env:NAME or command:COMMAND."
        ),
    ] = None,
    unencrypted: Annotated[bool | None, _UNENCRYPTED] = None,
    audit: Annotated[
        str | None,
        typer.Option(help="Audit log directory, or 'none'. Defaults to DATA/audit with --secrets."),
    ] = None,
    export_dir: Annotated[
        str | None,
        typer.Option(help="Directory in which SAVE and BGSAVE write dump.rdb, unencrypted. Default: none."),
    ] = None,
    memory_bytes: Annotated[
        str | None,
        typer.Option(help="Memory budget, such as 512mb. Default: the container's limit, or all memory."),
    ] = None,
    labels: Annotated[
        str | None,
        typer.Option(help="Location labels, such as zone=a,machine=b. Replicas are spread across them."),
    ] = None,
    cluster_port: Annotated[
        int | None,
        typer.Option(help="Port for Redis Cluster clients, on the host of --redis; 0 disables it."),
    ] = None,
    replica_port: Annotated[
        int | None,
        typer.Option(
            help="Port on which Sentinel clients see a replica; 0 disables it, -1 picks a free port."
        ),
    ] = None,
    sentinel_port: Annotated[int | None, _SENTINEL_PORT] = None,
    joining: Annotated[
        bool | None,
        typer.Option(
            "--joining", help="Join the running cluster at --members instead of creating a new one."
        ),
    ] = None,
    gateway: Annotated[bool, _GATEWAY] = False,
    with_database_0: Annotated[bool | None, _WITH_DATABASE_0] = None,
    charters: Annotated[
        str | None,
        typer.Option(help="Directory with the charters of Byzantine keyspaces and this node's signing key."),
    ] = None,
    charters_only: Annotated[
        bool | None,
        typer.Option(
            "--charters-only", help="Serve only Byzantine keyspaces, without trusting the metadata group."
        ),
    ] = None,
    raise_format: Annotated[bool | None, _RAISE_FORMAT] = None,
    charter: Annotated[
        str,
        typer.Option(
            help="With --gateway: serve this charter's keyspace and verify the nodes' signed replies."
        ),
    ] = "",
    client_key: Annotated[
        str, typer.Option(help="With --charter: the key file of a client that the charter lists.")
    ] = "",
    keyspaces: StaticKeyspaces = None,
    keyspace: ConfiguredKeyspaces = None,
    protocol: ProtocolSources = None,
    log_level: Annotated[
        str | None,
        typer.Option(
            help="Log level: debug, info, warning or error.",
            autocompletion=complete_from("debug", "info", "warning", "error"),
        ),
    ] = None,
    log_format: Annotated[
        str | None,
        typer.Option(
            help="Log format: auto, json or console.", autocompletion=complete_from("auto", "json", "console")
        ),
    ] = None,
    stop_with_stdin: Annotated[bool, _STOP_WITH_STDIN] = False,
    sentinel_master: Annotated[str | None, _SENTINEL_MASTER] = None,
    sentinel_without_password: Annotated[bool | None, _SENTINEL_WITHOUT_PASSWORD] = None,
    backend: Annotated[str | None, _BACKEND] = None,
    runtime_settings: Annotated[list[str] | None, _SET] = None,
) -> None:
    """Run one node until SIGINT or SIGTERM.

    Flags override COMITY_* environment variables, which override the configuration file.

    \b
    Example:
      comity serve --data ./node-1
      comity serve --config /etc/comity/node.toml
      comity serve --backend postgresql://app@localhost/shop
    """
    own = {"config", "charter", "client_key", "stop_with_stdin"}
    flags: dict[str, Any] = {name: value for name, value in locals().items() if name not in {*own, "own"}}
    flags["keyspace"] = keyspace or None
    flags["protocol"] = protocol or None
    flags["set"] = flags.pop("runtime_settings") or None
    flags["gateway"] = gateway or None
    try:
        if charter or client_key:
            from comity.cli.verifying_gateway import run_verifying_gateway

            run_verifying_gateway(config, flags, charter if gateway else "", client_key, stop_with_stdin)
        else:
            _serve(config, flags, stop_with_stdin)
    except StartError as error:
        print(f"comity: {error}", file=sys.stderr)  # noqa: T201
        raise typer.Exit(error.code) from None


def _serve(config: str | None, flags: dict[str, Any], stop_with_stdin: bool) -> None:
    from comity.observe.log import EventLog, level_of
    from comity.ops.gateway import join
    from comity.server.config import load
    from comity.server.expectations import check_data, record_data
    from comity.server.first_start import check_first_start
    from comity.server.node import serve as run

    settings = load(config, flags).for_replacement()
    if settings.invitation:
        # A directory that has started before keeps the membership that it recorded then.
        settings = replace(settings, joining=True)
    check_data(settings)
    check_first_start(settings, config or os.environ.get("COMITY_CONFIG"))
    log = EventLog(settings.log_level, settings.log_format)
    log.bind(node=settings.node)

    def note(event: str, **fields: Any) -> None:
        """Write an event to the node's log."""
        log.emit(level_of(event, fields), event, time.monotonic_ns(), **fields)

    def ready(node: Node) -> None:
        if not stop_with_stdin:  # Its parent, such as `comity up`, manages the directories.
            record_data(settings, note)
        peer = "" if settings.backend else settings.peer
        line = f"ready node={settings.node} redis={settings.redis} peer={peer} admin={settings.admin}"
        print(line, flush=True)  # noqa: T201

    if settings.gateway:
        join(settings, note)
    following = run(settings, note, ready, sys.stdin.fileno() if stop_with_stdin else None)
    if following is not None:
        _restart_process({"COMITY_CHARTERS_ONLY": "true"} if following.charters_only else {})


def _restart_process(variables: dict[str, str]) -> NoReturn:
    """Run this process's command line again, with the same process ID and standard streams."""
    try:
        execute_again(variables)
    except OSError as error:
        raise StartError(f"the node cannot restart itself: {error.strerror}", "start it again") from error
