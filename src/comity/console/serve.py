"""`comity serve`: one node from flags, environment and a TOML file."""

from __future__ import annotations

import sys
import time
from typing import TYPE_CHECKING, Annotated, Any

import typer

from comity.console.options import ENGINE, Config, RaftLogs, Sources, Wanted, among
from comity.server.errors import StartError

if TYPE_CHECKING:
    from comity.server.node import Node

Text = Annotated[str | None, typer.Option()]


def serve(
    config: Config = None,
    node: Annotated[int | None, typer.Option(help="This node's number, from 1.")] = None,
    cluster: Annotated[str | None, typer.Option(help="The cluster's name; others are refused.")] = None,
    data: Annotated[str | None, typer.Option(help="The data directory.")] = None,
    engine: Annotated[str | None, ENGINE] = None,
    redis: Annotated[str | None, typer.Option(help="host:port for Redis clients.")] = None,
    peer: Annotated[str | None, typer.Option(help="host:port for the other nodes.")] = None,
    admin: Annotated[
        str | None, typer.Option(help="host:port for /health, /status, /metrics; '' for none.")
    ] = None,
    admin_hosts: Annotated[
        str | None,
        typer.Option(
            help="Further host names that the admin port accepts, such as a proxy's; comma separated."
        ),
    ] = None,
    members: Annotated[
        str | None, typer.Option(help="The first membership: 1=PEER/REDIS,2=PEER/REDIS,... (host:port each).")
    ] = None,
    key_file: Annotated[
        str | None,
        typer.Option(
            "--cluster-key-file", help="A file with the cluster's key; without it the cluster makes its own."
        ),
    ] = None,
    secrets: Annotated[
        str | None,
        typer.Option(
            help="A directory that `comity init` has made for this node: TLS on all ports, and users."
        ),
    ] = None,
    tls: Annotated[
        str | None,
        typer.Option(
            help="on, or optional: who does without TLS is heard too, while a cluster changes over.",
            autocompletion=among("on", "optional"),
        ),
    ] = None,
    insecure: Annotated[
        bool | None,
        typer.Option("--insecure", help="Let ports be open to other machines without TLS and users."),
    ] = None,
    invitation: Annotated[
        str | None,
        typer.Option("--join-token", help="With --joining, what `comity member add` has told for this node."),
    ] = None,
    encryption_key: Annotated[
        str | None,
        typer.Option(
            help="Seal what is on the disk with a key of 32 bytes from file:PATH, env:NAME or command:WORDS."
        ),
    ] = None,
    audit: Annotated[
        str | None,
        typer.Option(help="The directory of the audit log; 'none' for none. With --secrets there is one."),
    ] = None,
    labels: Annotated[
        str | None,
        typer.Option(help="Where this node runs: zone=a,machine=b. Replicas keep apart."),
    ] = None,
    cluster_port: Annotated[
        int | None, typer.Option(help="A port for cluster clients, on the host of --redis; 0 for none.")
    ] = None,
    joining: Annotated[
        bool | None, typer.Option("--joining", help="Wait to be added to a running cluster of --members.")
    ] = None,
    gateway: Annotated[
        bool, typer.Option("--gateway", help="Only pass commands on to the cluster of --members.")
    ] = False,
    charters: Annotated[
        str | None,
        typer.Option(
            help="A directory with charters of Byzantine keyspaces, and this node's key: comity charter."
        ),
    ] = None,
    charters_only: Annotated[
        bool | None,
        typer.Option(
            "--charters-only", help="Serve those alone, where the control group is not to be trusted."
        ),
    ] = None,
    charter: Annotated[
        str,
        typer.Option(help="With --gateway: serve the keyspace of this charter, and trust no single node."),
    ] = "",
    client_key: Annotated[str, typer.Option(help="With --charter: the key of a client that it names.")] = "",
    keyspaces: RaftLogs = None,
    keyspace: Wanted = None,
    protocol: Sources = None,
    log_level: Annotated[
        str | None,
        typer.Option(
            help="debug, info, warning or error.", autocompletion=among("debug", "info", "warning", "error")
        ),
    ] = None,
    log_format: Annotated[
        str | None,
        typer.Option(help="auto, json or console.", autocompletion=among("auto", "json", "console")),
    ] = None,
    stop_with_stdin: Annotated[
        bool,
        typer.Option("--stop-with-stdin", help="Stop when standard input ends, as its writer's death does."),
    ] = False,
) -> None:
    """Run one node until SIGINT or SIGTERM. Flags win over COMITY_* variables, those over the file."""
    own = {"config", "gateway", "charter", "client_key", "stop_with_stdin"}
    flags: dict[str, Any] = {name: value for name, value in locals().items() if name not in {*own, "own"}}
    flags["keyspace"] = keyspace or None
    flags["protocol"] = protocol or None
    flags["joining"] = joining or gateway or None
    try:
        if charter or client_key:
            from comity.console.verifying import verify

            verify(config, flags, charter if gateway else "", client_key, stop_with_stdin)
        else:
            _serve(config, flags, stop_with_stdin, gateway)
    except StartError as error:
        print(f"comity: {error}", file=sys.stderr)  # noqa: T201
        raise typer.Exit(error.code) from None


def _serve(config: str | None, flags: dict[str, Any], stop_with_stdin: bool, gateway: bool) -> None:
    from comity.console.gateway import join
    from comity.observe.log import EventLog, level_of
    from comity.server.node import serve as run
    from comity.server.settings import load

    settings = load(config, flags).rebuilt()
    log = EventLog(settings.log_level, settings.log_format)
    log.bind(node=settings.node)

    def note(event: str, **fields: Any) -> None:
        log.emit(level_of(event, fields), event, time.monotonic_ns(), **fields)

    def ready(node: Node) -> None:
        print(  # noqa: T201
            f"ready node={settings.node} redis={settings.redis} peer={settings.peer} admin={settings.admin}",
            flush=True,
        )

    if gateway:
        join(settings, note)
    run(settings, note, ready, sys.stdin.fileno() if stop_with_stdin else None)
