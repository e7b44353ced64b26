"""Recovers from permanent loss of quorum by building a single-node cluster from the surviving nodes' data."""

import socket
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

import msgspec

from comity.backup.bootstrap import bootstrap_cluster
from comity.backup.errors import BackupError, format_time
from comity.backup.image import Image
from comity.backup.salvage import (
    SalvagedGroup,
    has_uncatalogued_groups,
    most_recent_host,
    open_offline,
    salvage,
)
from comity.formats.keyspace_names import keyspace_of_group
from comity.node.host import Host
from comity.observe.messages import shown_subject
from comity.observe.tables import format_table
from comity.ops.backup_common import ProgressBar, audit_records, disk_key, scratch_storage
from comity.ops.redis_connection import CONNECT_TIMEOUT_S
from comity.ops.restore.file_swap import FileSwap, undo_interrupted_swaps
from comity.ops.restore.node_directory import return_overrides_to_first_ids
from comity.replica import ReplicaError
from comity.server.config import ServerConfig
from comity.server.disk.datadir import lock_holder
from comity.server.errors import CorruptDataError, StartError
from comity.server.replacement import read_replacement
from comity.store.errors import StoreError
from comity.system.files import hand_over

CROSS_SHARD_NOTE = (
    "Each log ends at a different point, so a recent cross-shard transaction may be only partly recovered."
)
SKIPPED_KEYSPACES_NOTE = (
    "Byzantine keyspaces are NOT recovered. Keyspaces defined by --keyspaces are recovered only if you "
    "pass the same --keyspaces here."
)


class Identity(msgspec.Struct):
    """The fields of identity.json that recovery needs."""

    cluster: str
    node: int


class Recovery:
    """A planned recovery. The constructor reads the survivors' data, and only `apply` replaces it.

    The survivors' directories stay locked until `stack` closes. `warn` receives a message for each directory
    that is treated as lost because its files are missing or damaged. A survivor that has applied no entry of
    the metadata log is ignored without a message.
    """

    def __init__(
        self, data: Sequence[Path], settings: ServerConfig, stack: ExitStack, warn: Callable[[str], None]
    ) -> None:
        self._stack = stack
        self._paths = _survivor_directories(data)
        self._key_source = disk_key(self._paths[0].parent, settings.encryption_key)
        """The source of the key for encryption at rest, or "" for none."""
        hosts = _open_survivors(
            self._paths, msgspec.structs.replace(settings, encryption_key=self._key_source), stack, warn
        )
        self.lost_nodes = _lost_nodes(hosts)
        self.lost_label = f"nodes {', '.join(map(str, self.lost_nodes))}"
        """The lost nodes as text for messages, such as "nodes 2, 3"."""
        self.directory = next(iter(hosts))
        """The first readable survivor's directory, which becomes that of the new cluster."""
        self._config = hosts[self.directory].config
        self._scratch, engine = stack.enter_context(
            scratch_storage(self.directory, encrypted=bool(self._key_source))
        )
        self._image, self.groups = salvage(list(hosts.values()), engine)
        self.table = _loss_table(self.groups, self._image)
        """The lines of a table that shows each group's source and the writes that may be lost."""
        self.notes: list[str] = []
        if sum(bool(each.last_index) for each in self.groups) > 1:
            self.notes.append(CROSS_SHARD_NOTE)
        if any(map(has_uncatalogued_groups, hosts.values())):
            self.notes.append(SKIPPED_KEYSPACES_NOTE)
        if settings.protocol:
            self.notes.append("Keyspaces that use a protocol plugin are recovered as raft.")
        self.notes += [
            f"{name} keeps its current data in {url}." for name, url in self._image.external_keyspaces.items()
        ]

    def apply(self, bar: ProgressBar) -> tuple[int, dict[str, int], Path]:
        """Convert the first readable survivor into a new single-node cluster, and close the constructor's
        `stack`.

        Return the node's ID, the number of keys in each keyspace, and the directory that holds the old files.
        """
        # A rebuilt node goes back to the ID in its configuration.
        rebuilt = read_replacement(str(self.directory))
        node = rebuilt.place if rebuilt else self._config.node
        staged = self._scratch / "node"
        settings = ServerConfig(
            data=str(staged), cluster=self._config.cluster, node=node, encryption_key=self._key_source
        )
        with bar("recovering") as advance:
            record = audit_records([f"recovered without {self.lost_label}", *self.table, *self.notes])
            return_overrides_to_first_ids(self._image)
            keys = bootstrap_cluster(self._image, settings, record, advance)
        swap = FileSwap(self.directory, time.strftime("%Y%m%dT%H%M%S", time.gmtime()))
        swap.stage(staged)
        self._stack.close()
        swap.run(self._paths)
        hand_over(self.directory, self.directory)
        return node, keys, swap.aside


def _survivor_directories(given: Sequence[Path]) -> list[Path]:
    for path in given:
        for each in path, *path.glob("node-*"):
            undo_interrupted_swaps(each.resolve())
    found = []
    for path in given:
        inner = [each for each in sorted(path.glob("node-*")) if each.is_dir() and each.name[5:].isdigit()]
        if not inner and not (path / "identity.json").exists():
            raise BackupError(f"{path} contains no node data; pass a survivor's directory with --data")
        found += [each.resolve() for each in inner or [path]]
    for path in found:
        if process := lock_holder(str(path)):
            raise BackupError(f"{path} is in use by process {process}: stop the survivors first")
    return list(dict.fromkeys(found))


def _open_survivors(
    paths: Sequence[Path], settings: ServerConfig, stack: ExitStack, warn: Callable[[str], None]
) -> dict[Path, Host]:
    """Open the survivors that are readable and have applied at least one log entry."""
    hosts = {}
    for path in paths:
        # Opening a directory rewrites some of its files, even if the recovery is then not applied.
        stack.callback(hand_over, path, path)
        try:
            identity = msgspec.json.decode((path / "identity.json").read_bytes(), type=Identity)
            own = msgspec.structs.replace(
                settings, data=str(path), cluster=identity.cluster, node=identity.node
            )
            host = stack.enter_context(open_offline(own))
        except (FileNotFoundError, msgspec.MsgspecError, CorruptDataError, StoreError, ReplicaError) as error:
            warn(f"treating {path} as lost: {error}")
            continue
        except (OSError, StartError) as error:
            raise BackupError(f"nothing was done: {error}. If {path} is permanently lost, omit it") from None
        if host.default.machine.applied:
            hosts[path] = host
    if not hosts:
        raise BackupError("no survivor is readable; restore from a backup with `comity restore`")
    if len({(host.config.cluster, host.metadata_group.catalogue.cluster_key) for host in hosts.values()}) > 1:
        raise BackupError(
            f"{', '.join(map(str, hosts))} belong to different clusters. Nodes that started with empty "
            "directories may have formed a new one; move their directories away"
        )
    return hosts


def _lost_nodes(hosts: Mapping[Path, Host]) -> list[int]:
    """Return the IDs of the members that are not among the survivors.

    Raise `BackupError` if one of them is still running, or if a quorum exists without recovery.
    """
    members = most_recent_host(list(hosts.values())).default.core.members
    here = {host.config.node for host in hosts.values()}
    reachable = {each.node for each in members.known if each.node not in here and _is_reachable(each.peer)}
    if members.quorum(here | reachable):
        raise BackupError(
            f"nothing was done: nodes {', '.join(map(str, sorted(here | reachable)))} are a quorum. "
            "Start them to recover without data loss, then replace the others with `comity rebuild` or "
            "`comity member`"
        )
    if reachable:
        raise BackupError(
            f"nothing was done: node {min(reachable)} is running and may have newer data. Stop it and "
            "pass a copy of its directory with another --data"
        )
    return [node for node in members.everyone() if node not in here]


def _is_reachable(address: str) -> bool:
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT_S).close()
    except OSError, ValueError:
        return False
    return True


def _loss_table(groups: Sequence[SalvagedGroup], image: Image) -> list[str]:
    rows: list[tuple[object, ...]] = [
        ("keyspace", "replication", "from node", "last entry", "written (UTC)", "may be lost")
    ]
    for each in groups:
        nodes, made = (
            ",".join(map(str, each.nodes)) or "-",
            format_time(each.stamp_ms) if each.stamp_ms else "-",
        )
        keyspace = keyspace_of_group(each.name)
        label = shown_subject(each.name).replace(keyspace, image.label_of(keyspace), 1)
        rows.append((label, each.replication, nodes, each.last_index or "-", made, each.lost))
    return list(format_table(rows))
