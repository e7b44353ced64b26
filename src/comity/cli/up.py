"""`comity up`: a local cluster of real processes."""

from __future__ import annotations

import os
from pathlib import Path
from secrets import token_hex
from typing import TYPE_CHECKING, Annotated

import typer

from comity.cli import detached
from comity.cli.options import Config, ConfiguredKeyspaces, Engine, ProtocolSources, StaticKeyspaces
from comity.ops.local.cluster import DEFAULT_BASE_PORT, USAGE_EXIT_CODE, LocalCluster, print_status
from comity.ops.local.data_dir import DISK_KEY_FILE, LOG, current_node_id, node_directories, supervisor_pid
from comity.ops.login import Login, use
from comity.parsing import read_password
from comity.parsing.addresses import bracketed
from comity.server.config_file import is_blank_file
from comity.system.files import replace_file

if TYPE_CHECKING:
    from comity.server.config import ServerConfig

ClusterPorts = Annotated[
    bool,
    typer.Option("--cluster-ports", help="Also listen for Redis Cluster clients, 300 above each Redis port."),
]
SentinelPorts = Annotated[
    bool,
    typer.Option(
        "--sentinel-ports",
        help="Also listen as a replica 400 above each Redis port, and as a sentinel 500 above it.",
    ),
]
EtcdFronts = Annotated[
    bool,
    typer.Option(
        "--etcd",
        help="Also serve etcd's API beside each node: from port 2379 on, or with --base-port, 600 above "
        "each Redis port.",
    ),
]


def up(
    context: typer.Context,
    nodes: Annotated[
        int | None,
        typer.Option(min=1, max=9, help="Number of nodes in a new cluster.", show_default="3"),
    ] = None,
    base_port: Annotated[
        int,
        typer.Option(
            min=1,
            max=65000,
            help="Redis port of node 1. Peer ports start 100 higher, admin ports 200 higher.",
        ),
    ] = DEFAULT_BASE_PORT,
    data: Annotated[Path, typer.Option(help="Directory for the nodes' data and logs.")] = Path("comity-data"),
    engine: Engine = "rocksdb",
    keyspaces: StaticKeyspaces = None,
    keyspace: ConfiguredKeyspaces = None,
    protocol: ProtocolSources = None,
    byzantine: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="Create a Byzantine keyspace (needs four or more nodes). Its charter and keys go to "
            "DATA/charters.",
        ),
    ] = "",
    host: Annotated[str, typer.Option(help="The address to listen on.")] = "127.0.0.1",
    secure: Annotated[
        bool,
        typer.Option(
            "--secure",
            help="Enable TLS, an admin user and encryption at rest. Generates certificates and keys "
            "in DATA/secrets.",
        ),
    ] = False,
    insecure: Annotated[
        bool, typer.Option("--insecure", help="Allow a non-loopback --host without TLS and authentication.")
    ] = False,
    cluster_ports: ClusterPorts = False,
    sentinel_ports: SentinelPorts = False,
    etcd: EtcdFronts = False,
    watch: Annotated[
        bool,
        typer.Option(
            "--probe/--no-probe", help="Run the consistency probe (`comity probe`) against the cluster."
        ),
    ] = True,
    config: Config = None,
    restart: Annotated[
        bool, typer.Option("--restart/--no-restart", help="Restart a node that exits.")
    ] = True,
    stop_with_parent: Annotated[
        int, typer.Option(metavar="PID", help="Stop when this parent process exits; 0 disables the check.")
    ] = 0,
    detach: Annotated[
        bool,
        typer.Option(
            "--detach", "-d", help="Run in the background until `comity down`. Output goes to DATA/up.log."
        ),
    ] = False,
) -> None:
    """Start a local cluster with one process per node.

    Prints a line that starts with 'ready' when the cluster accepts commands, and runs until Ctrl-C or
    `comity down`. If --data already holds a cluster, its nodes start with their data.

    \b
    Example:
      comity up
      comity up --detach --nodes 5 --base-port 8001 --data ./cluster
      comity up --secure
    """
    if detach:
        raise typer.Exit(_detach(context, data))
    if engine == "memory":
        print_status("the memory engine loses all data when a node stops")
    settings = _validate_settings(config, keyspaces, keyspace, protocol)
    shared = ["--engine", engine]
    if keyspaces:
        shared += ["--keyspaces", keyspaces]
    for each in keyspace or ():
        shared += ["--keyspace", each]
    shared += [word for each in protocol or () for word in ("--protocol", each)]
    if is_blank_file(config or os.environ.get("COMITY_CONFIG", "")):
        os.environ.pop("COMITY_CONFIG", None)  # `comity serve` would take that file for a damaged one.
    elif config is not None:
        shared += ["--config", config]
    if insecure:
        shared += ["--insecure"]
    host = bracketed(host)
    if not sentinel_ports and _needs_free_replica_port(settings, host):
        shared += ["--replica-port", "-1"]
    numbers = _nodes_to_start(data, engine, nodes)
    _copy_old_data(data, engine, settings)
    if byzantine and not (data / "charters" / f"{byzantine}.charter").exists():
        _create_charter(data / "charters", byzantine, numbers, host, base_port)
    if any(data.glob("charters/*.charter")):
        shared += ["--charters", str(data / "charters")]
    secrets = _prepare_tls_secrets(data, numbers, host) if secure else None
    if (data / DISK_KEY_FILE).exists():  # Encrypted data needs its key even without --secure.
        shared += ["--encryption-key", f"file:{data / DISK_KEY_FILE}"]
    # Never restart a memory-engine node: it has lost its votes, and could vote twice in a term.
    again = restart and engine != "memory"
    local = LocalCluster(
        host,
        base_port,
        data,
        shared,
        again,
        stop_with_parent,
        secrets,
        cluster_ports,
        watch=watch,
        sentinel_ports=sentinel_ports,
        etcd=etcd,
    )
    code = local.run(numbers)
    # After Ctrl-C, do not make `make` report an error because a node died earlier.
    raise typer.Exit(0 if stop_with_parent and local.signalled else code)


def _copy_old_data(data: Path, engine: str, settings: ServerConfig | None) -> None:
    if engine == "memory" or not _has_cluster(data):
        return
    from comity.ops.errors import CommandError
    from comity.ops.local.old_data import copy_if_below_floor

    key_file = data / DISK_KEY_FILE
    source = f"file:{key_file}" if key_file.exists() else settings.encryption_key if settings else ""
    try:
        copy = copy_if_below_floor(data, source)
    except CommandError as error:
        print_status(str(error))
        raise typer.Exit(1) from None
    if copy:
        print_status(
            f"the nodes will raise the format of this data, which its old release then cannot open; {copy} "
            "has a copy, which you can delete once you do not need that release"
        )


def _needs_free_replica_port(settings: ServerConfig | None, host: str) -> bool:
    """Return whether the nodes should open a replica port that the system chooses.

    Unlike a fixed port, it cannot collide with another local cluster. A firewall could block it, so it is
    used only on a loopback address, and only if the settings name no replica port.
    """
    from comity.server.config import is_externally_reachable

    if is_externally_reachable(f"{host}:0") or "COMITY_REPLICA_PORT" in os.environ:
        return False
    return settings is None or not settings.replica_port


def _detach(context: typer.Context, data: Path) -> int:
    """Rerun this command in the background with the same options, and return the exit code."""
    if context.params["stop_with_parent"]:
        print_status("--detach and --stop-with-parent cannot be combined; pass only one")
        return USAGE_EXIT_CODE
    if process := supervisor_pid(data):
        print_status(
            f"the cluster in {data} is already running (process {process}); stop it with `comity "
            f"down --data {data}`"
        )
        return 1
    words = ["up"]
    for option in context.command.params:
        value = context.params.get(option.name or "")
        if option.name == "detach" or value is None or value == option.default:
            continue
        if isinstance(value, bool):
            words.append((option.opts if value else option.secondary_opts)[0])
        else:
            words += [f"{option.opts[0]}={each}" for each in (value if option.multiple else [value])]
    return detached.detach(words, data / LOG)


def _create_charter(directory: Path, name: str, numbers: list[int], host: str, base_port: int) -> None:
    """Create the charter (signed membership) of a Byzantine keyspace. All signing keys share one directory,
    so this is only for experiments.
    """
    from comity.formats.versions import FLOOR, SUPPORTED
    from comity.ops.charter import create_charter

    # The upgrade of an existing cluster may yet be rolled back.
    format_ = FLOOR if _has_cluster(directory.parent) else SUPPORTED.newest
    ports = {node: base_port + node - 1 for node in numbers}
    members = ",".join(f"{node}={host}:{port + 100}/{host}:{port}" for node, port in ports.items())
    try:
        path = create_charter(directory, name, members, format_=format_)
        print_status(f"signed {path}; clients sign with {directory / 'client-app.key'}")
    except (ValueError, OSError) as error:
        print_status(f"--byzantine, with --nodes {len(numbers)}: {error}")
        raise typer.Exit(USAGE_EXIT_CODE) from None


def _prepare_tls_secrets(data: Path, numbers: list[int], host: str) -> Path:
    """Create or renew the cluster's TLS secrets, log this process in as admin, and return their directory.

    For a new cluster, also create the key for encryption at rest.
    """
    from comity.server import pki_dir, tls
    from comity.server.errors import SettingsError

    path, members = data / "secrets", [current_node_id(data, place) for place in numbers]
    hosts = list(dict.fromkeys([host.strip("[]"), "localhost", "127.0.0.1", "::1"]))

    def keep_secrets(password: str) -> None:
        replace_file(path / pki_dir.ADMIN_PASSWORD_FILE, password.encode())
        if not any((data / f"node-{node}").exists() for node in numbers):
            replace_file(data / DISK_KEY_FILE, token_hex(32).encode())
        else:
            print_status(
                "if this cluster already has users, the generated password will not work; write the "
                f"admin password to {path / pki_dir.ADMIN_PASSWORD_FILE}"
            )

    try:
        if (path / tls.CA_CERTIFICATE_FILE).exists():
            kept = pki_dir.PkiDirectory(path)
            for node in members:
                if not (path / f"node-{node}" / tls.CERTIFICATE_FILE).exists():
                    kept.issue_node(node, hosts)
            kept.renew()
        else:
            pki_dir.create_pki_directory(path, "comity", dict.fromkeys(members, hosts), keep_secrets)
        if not (data / DISK_KEY_FILE).exists():
            print_status(
                f"--secure does NOT encrypt the data at rest, because {data / DISK_KEY_FILE} is missing"
            )
        password = read_password(path / pki_dir.ADMIN_PASSWORD_FILE)
    except (SettingsError, OSError) as error:
        print_status(str(error))
        raise typer.Exit(USAGE_EXIT_CODE) from None
    use(Login(True, pki_dir.ADMIN, password, str(path / tls.CA_CERTIFICATE_FILE)))
    return path


def _validate_settings(
    config: str | None, keyspaces: str | None, keyspace: list[str] | None, protocol: list[str] | None
) -> ServerConfig | None:
    """Validate the settings before starting, so that an error is reported once rather than by every node.

    Return them, or None if none are given.
    """
    if not (
        config or keyspaces or keyspace or protocol or any(name.startswith("COMITY_") for name in os.environ)
    ):
        return None
    from comity.protocols.plugins import with_outside
    from comity.server.config import load
    from comity.server.errors import SettingsError

    try:
        flags = {"keyspaces": keyspaces, "keyspace": keyspace or None, "protocol": protocol or None}
        settings = load(config, flags)
        protocols, load_errors = with_outside(settings.protocol)
        for load_error in load_errors:
            print_status(f"skipped a protocol that failed to load: {load_error}")
        for name, table in settings.keyspace.items():
            if table.get("replication", "raft").lower() not in protocols:
                raise SettingsError(f"keyspace {name!r} needs that protocol; fix it, or remove the keyspace")
    except SettingsError as error:
        print_status(str(error).replace(" from the command line", ""))
        raise typer.Exit(USAGE_EXIT_CODE) from None
    return settings


def _has_cluster(data: Path) -> bool:
    """Return whether a node has run in this directory."""
    return any((data / f"node-{node}" / "identity.json").exists() for node in node_directories(data))


def _nodes_to_start(data: Path, engine: str, wanted: int | None) -> list[int]:
    """Return the configured IDs of the nodes to start.

    For an existing cluster with persistent storage, --nodes is ignored and every node with a data directory
    starts. A node that was removed from the cluster is stopped later, once the membership is known.
    """
    found = node_directories(data)
    if engine == "memory" or not _has_cluster(data):
        return list(range(1, (wanted or 3) + 1))
    if wanted is not None and wanted != len(found):
        print_status(
            f"ignoring --nodes {wanted}: {data} already holds a cluster with nodes "
            f"{', '.join(map(str, sorted(found)))}; use `comity member` to change its membership"
        )
    return sorted(found)
