"""`comity recover`: most nodes are lost for good, and a new cluster is made of what the others have."""

from __future__ import annotations

import json
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from comity.backup.bootstrap import found
from comity.backup.errors import BackupError, when
from comity.backup.salvage import SalvagedGroup, foremost, has_others, opened, salvage
from comity.cli.backup_options import bar, disk_key, record_of, scratch, told
from comity.cli.options import AsJson, RaftLogs, Sources
from comity.node import Host
from comity.observe.messages import shown_subject
from comity.observe.tables import aligned
from comity.ops.redis_connection import CONNECT_TIMEOUT_S, fail
from comity.replica import ReplicaError
from comity.server.config import ServerConfig
from comity.server.datadir import user_of
from comity.server.errors import CorruptDataError, StartError
from comity.server.replacement import successor_in, sync_directory
from comity.store.errors import StoreError

ACROSS = (
    "Each log ends at a different point, so a recent cross-shard transaction may be only partly recovered."
)
OTHERS = (
    "Byzantine keyspaces are NOT recovered. Keyspaces defined by --keyspaces are recovered only if you "
    "pass the same --keyspaces here."
)


class Identity(msgspec.Struct):
    """What is needed of identity.json."""

    cluster: str
    node: int


def recover(
    data: Annotated[
        list[Path] | None,
        typer.Option(
            help="Data directory of a stopped surviving node, or of `comity up`. Repeatable.",
            show_default="comity-data",
        ),
    ] = None,
    yes: Annotated[
        bool,
        typer.Option("--yes", help="Confirm that the other nodes are permanently lost, and do not prompt."),
    ] = False,
    encryption_key: Annotated[
        str, typer.Option(metavar="SOURCE", help="The nodes' key for encryption at rest.")
    ] = "",
    keyspaces: RaftLogs = None,
    protocol: Sources = None,
    as_json: AsJson = False,
) -> None:
    """Recover from permanent loss of quorum by creating a new single-node cluster.

    Acknowledged writes may be lost. The command reports what is at risk and asks for confirmation, then
    converts the first survivor and keeps its old files. Exits with status 1 if you do not confirm.

    \b
    Example:
        comity recover --data comity-data/node-1
    """
    with told("recover"), ExitStack() as stack:
        paths = _directories(data or [Path("comity-data")])
        key = disk_key(paths[0].parent, encryption_key)
        given = ServerConfig(encryption_key=key, keyspaces=keyspaces or "", protocol=tuple(protocol or ()))
        hosts = _open(paths, given, stack)
        lost = _lost(hosts)
        home, host = next(iter(hosts.items()))
        room, engine = stack.enter_context(scratch(home, sealed=bool(key)))
        image, remains = salvage(list(hosts.values()), engine)
        notes = [ACROSS] * (sum(bool(each.last_index) for each in remains) > 1)
        notes += [OTHERS] * any(map(has_others, hosts.values()))
        notes += ["Keyspaces that use a protocol plugin are recovered as raft."] * bool(protocol)
        notes += [f"{name} keeps its current data in {url}." for name, url in image.foreign.items()]
        gone = f"nodes {', '.join(map(str, lost))}"
        typer.echo("\n".join([f"Without {gone}:", "", *_table(remains), "", *notes]), err=as_json)
        question = f"Are {gone} and their disks permanently lost, and do you accept this data loss?"
        agreed = yes or (sys.stdin.isatty() and typer.confirm(question, err=True))
        report = {"recovered": agreed, "lost_nodes": lost, "groups": [each._asdict() for each in remains]}
        if agreed:
            config, rebuilt = host.config, successor_in(str(home))
            node = rebuilt.place if rebuilt else config.node  # As its settings have it.
            settings = ServerConfig(
                data=str(room / "node"), cluster=config.cluster, node=node, encryption_key=key
            )
            with bar("recovering") as advance:
                record = record_of([f"recovered without {gone}", *_table(remains), *notes])
                report["keys"] = found(image, settings, record, advance)
            ending = f"before-recovery-{time.strftime('%Y%m%dT%H%M%S', time.gmtime())}"
            (room / "node").rename(home / f"new-{ending}")
            stack.close()
            _replace(home, home / f"new-{ending}", home / ending, paths)
    if as_json:
        typer.echo(json.dumps(report))
    if not agreed:
        fail("recover", f"nothing was done. If {gone} are permanently lost, pass --yes", 1)
    if not as_json:
        typer.echo(
            f"recovered: node {node} is now a single-node cluster. Start it as before, then add "
            f"members.\nThe old files are in {home / ending}. Audit record: comity audit show "
            f"{home / 'audit'}"
        )


def _directories(given: Sequence[Path]) -> list[Path]:
    found = []
    for path in given:
        inner = [each for each in sorted(path.glob("node-*")) if each.is_dir() and each.name[5:].isdigit()]
        if not inner and not (path / "identity.json").exists():
            raise BackupError(f"{path} contains no node data; pass a survivor's directory with --data")
        found += [each.resolve() for each in inner or [path]]
    for path in found:
        if process := user_of(str(path)):
            raise BackupError(f"{path} is in use by process {process}: stop the survivors first")
    return list(dict.fromkeys(found))


def _open(paths: Sequence[Path], settings: ServerConfig, stack: ExitStack) -> dict[Path, Host]:
    """Those that can be read, and have ever been part of a cluster."""
    hosts = {}
    for path in paths:
        try:
            who = msgspec.json.decode((path / "identity.json").read_bytes(), type=Identity)
            own = msgspec.structs.replace(settings, data=str(path), cluster=who.cluster, node=who.node)
            host = stack.enter_context(opened(own))
        except (FileNotFoundError, msgspec.MsgspecError, CorruptDataError, StoreError, ReplicaError) as error:
            typer.echo(f"treating {path} as lost: {error}", err=True)
            continue
        except (OSError, StartError) as error:
            raise BackupError(f"nothing was done: {error}. If {path} is permanently lost, omit it") from None
        if host.default.machine.applied:
            hosts[path] = host
    if not hosts:
        raise BackupError("no survivor is readable; restore from a backup with `comity restore`")
    if len({(host.config.cluster, host.control.catalogue.cluster_key) for host in hosts.values()}) > 1:
        raise BackupError(
            f"{', '.join(map(str, hosts))} belong to different clusters. Nodes that started with empty "
            "directories may have formed a new one; move their directories away"
        )
    return hosts


def _lost(hosts: Mapping[Path, Host]) -> list[int]:
    """The other members. Raises `BackupError` where they are not lost, or not needed."""
    members = foremost(list(hosts.values())).default.core.members
    here = {host.config.node for host in hosts.values()}
    answering = {each.node for each in members.known if each.node not in here and _answers(each.peer)}
    if members.quorum(here | answering):
        raise BackupError(
            f"nothing was done: nodes {', '.join(map(str, sorted(here | answering)))} are a quorum. "
            "Start them to recover without data loss, then replace the others with `comity rebuild` or "
            "`comity member`"
        )
    if answering:
        raise BackupError(
            f"nothing was done: node {min(answering)} is running and may have newer data. Stop it and "
            "pass a copy of its directory with another --data"
        )
    return [node for node in members.everyone() if node not in here]


def _answers(address: str) -> bool:
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT_S).close()
    except (OSError, ValueError):
        return False
    return True


def _table(remains: Sequence[SalvagedGroup]) -> list[str]:
    rows: list[tuple[object, ...]] = [
        ("keyspace", "replication", "from node", "last entry", "written (UTC)", "may be lost")
    ]
    for each in remains:
        nodes, made = ",".join(map(str, each.nodes)) or "-", when(each.stamp_ms) if each.stamp_ms else "-"
        rows.append(
            (shown_subject(each.name), each.replication, nodes, each.last_index or "-", made, each.lost)
        )
    return list(aligned(rows))


def _replace(home: Path, new: Path, aside: Path, paths: Sequence[Path]) -> None:
    """Within the directory, which may be a mount point. Its identity leaves first and comes last: no node
    starts on half of each."""
    for other in paths:
        if other != home and other.parent == home.parent and not other.is_mount():
            other.rename(other.with_name(f"{other.name}.{aside.name}"))
    old = [each for each in home.iterdir() if each != new and each.name != "lost+found"]
    aside.mkdir(0o700)
    for each in sorted(old, key=lambda each: each.name != "identity.json"):
        each.rename(aside / each.name)
    for each in sorted(new.iterdir(), key=lambda each: each.name == "identity.json"):
        each.rename(home / each.name)
    new.rmdir()
    sync_directory(home)
