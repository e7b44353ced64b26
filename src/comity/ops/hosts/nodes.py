"""Adds settings, the master key, a unit and an installer to the nodes' folders in a PKI directory.

They share a folder with the node's certificate, so a renewal or a revocation needs no second copy.
"""

import hashlib
import secrets
import shlex
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated

import msgspec

from comity.ops.hosts.layout import MAX_NODES_PER_HOST, Instance
from comity.ops.hosts.rendering import node_unit, toml_string, with_start_check, write_installer
from comity.ops.rebuild.cluster_state import REBUILD_ID_STEP
from comity.parsing import MAX_LIST_FILE_BYTES, read_json
from comity.parsing.addresses import WILDCARD_HOSTS, join_address
from comity.placement.machines import MACHINE_LABEL
from comity.server.certificates import NODE
from comity.server.pki_dir import PkiDirectory
from comity.system.files import replace_file

MASTER_KEY_FILE = "master.key"
"""Operators keep keys of their own in encryption.key, which a copy of a node's folder must not overwrite."""
INITIAL_NODES_FILE = "initial-nodes.json"
"""The IDs of the nodes that form the cluster. A PKI directory without this file has no installers."""
NODES_PER_HOST_FILE = "nodes-per-host.json"
"""The number of nodes on each host, unless that is one."""
MAX_LABELLED_HOST_LENGTH = 100
GENERATED_SETTINGS = (
    "node",
    "cluster",
    "members",
    "redis",
    "peer",
    "admin",
    "data",
    "secrets",
    "encryption_key",
)
"""The settings in a node's folder."""


def nodes_per_host(directory: Path) -> int:
    """Return the number of nodes on each host of a PKI directory. Raises `OSError` or `ValueError`."""
    if not (file := directory / NODES_PER_HOST_FILE).exists():
        return 1
    count: int = msgspec.json.decode(
        read_json(file, MAX_LIST_FILE_BYTES), type=Annotated[int, msgspec.Meta(ge=1, le=MAX_NODES_PER_HOST)]
    )
    return count


def instance_of(node: int, per_host: int) -> Instance:
    """Return a node's place on its host. Consecutive IDs take them in turn, and a rebuild keeps the place."""
    return Instance((node % REBUILD_ID_STEP - 1) % per_host, per_host)


def unused_id(used: Iterable[int], instance: Instance) -> int:
    """Return an ID for this place that is above the `used` ones, and that no rebuild will choose."""
    last = max(each % REBUILD_ID_STEP for each in used)
    return last + 1 + (instance.offset - last) % instance.per_host


def address_of(names: Sequence[str]) -> str:
    """Return the name in a certificate that its node listens on: the first that is no wildcard, or ""."""
    bare = (name.strip("[]") for name in names)
    first = next((name for name in bare if "*" not in name and name not in WILDCARD_HOSTS), "")
    return first.encode("idna").decode()


def have_own_places(nodes: Mapping[int, Sequence[str]], per_host: int = 1) -> bool:
    """Return whether each node has an `Instance` on a host to itself, as the installers require."""
    places = {(address_of(names).lower(), instance_of(node, per_host)) for node, names in nodes.items()}
    return sum(bool(host) for host, _ in places) == len(nodes)


def current_hosts(pki: PkiDirectory) -> dict[int, str]:
    """Return the hosts by node ID. A place on a host belongs to its newest node that is not revoked."""
    valid = (each for each in pki.issued if each.kind == NODE and not each.revoked)
    hosts = {int(each.name): address_of(each.hosts) for each in valid}
    per_host = nodes_per_host(pki.path)
    owners = {(host, instance_of(node, per_host)): node for node, host in hosts.items() if host}
    return {node: host for (host, _), node in owners.items()}


def has_installers(pki: PkiDirectory) -> bool:
    """Return whether `write_initial_folders` has run in this directory."""
    return (pki.path / INITIAL_NODES_FILE).exists()


def create_secret(path: Path) -> str:
    """Return the key or password in a file, which is generated if it is missing."""
    if not path.exists():
        replace_file(path, secrets.token_hex(32).encode() + b"\n")
    return path.read_text().strip()


def write_initial_folders(pki: PkiDirectory, per_host: int = 1) -> None:
    """Complete the folders of a new cluster's nodes."""
    if per_host > 1:
        replace_file(pki.path / NODES_PER_HOST_FILE, msgspec.json.encode(per_host))
    else:  # An interrupted creation may have left it.
        (pki.path / NODES_PER_HOST_FILE).unlink(missing_ok=True)
    nodes = sorted(current_hosts(pki))
    replace_file(pki.path / INITIAL_NODES_FILE, msgspec.json.encode(nodes))
    for node in nodes:
        write_node_folder(pki, node)


def initial_nodes(pki: PkiDirectory) -> list[int]:
    """Return the IDs of the nodes that form the cluster. Raises `OSError` or `ValueError`."""
    return msgspec.json.decode(read_json(pki.path / INITIAL_NODES_FILE, MAX_LIST_FILE_BYTES), type=list[int])


def all_hosts(pki: PkiDirectory) -> dict[int, str]:
    """Return the host of each node ID that has ever had a certificate."""
    return {int(each.name): address_of(each.hosts) for each in pki.issued if each.kind == NODE}


def lineage_of(pki: PkiDirectory, node: int) -> list[int]:
    """Return the IDs that rebuilds have given a node on its host, in order. Its settings keep the first."""
    hosts = all_hosts(pki)
    return sorted(
        each for each in hosts if (node - each) % REBUILD_ID_STEP == 0 and hosts[each] == hosts[node]
    )


def members_setting(hosts: Mapping[int, str], per_host: int) -> str:
    """Return the setting `members` for these hosts by node ID."""
    ports = {node: instance_of(node, per_host).ports for node in hosts}
    return ",".join(
        f"{node}={join_address(host, ports[node].peer)}/{join_address(host, ports[node].redis)}"
        for node, host in hosts.items()
    )


def machine_label(host: str) -> str:
    """Return the label of the nodes that share a host. A label has less room than a host name."""
    name = host.lower()
    if len(name) > MAX_LABELLED_HOST_LENGTH:
        name = hashlib.sha256(name.encode()).hexdigest()
    return f"{MACHINE_LABEL}={name}"


def generated_settings(host: str, instance: Instance) -> dict[str, str | int]:
    """Return the settings that follow from a node's place."""
    ports, service = instance.ports, instance.service
    settings: dict[str, str | int] = {
        "redis": join_address(host, ports.redis),
        "peer": join_address(host, ports.peer),
        "admin": join_address(host, ports.admin),
        "data": service.data,
        "secrets": service.secrets,
        "encryption_key": f"file:{service.secrets}/{MASTER_KEY_FILE}",
    }
    if instance.is_shared:
        settings |= {"labels": machine_label(host), "cluster_port": instance.cluster_port}
    return settings


def write_node_folder(pki: PkiDirectory, node: int) -> str:
    """Complete the folder of a node that has a certificate. Return the command that adds it to the cluster,
    or "" for an initial or a rebuilt node. Raises `OSError` or `ValueError`.
    """
    initial, hosts, configured = initial_nodes(pki), all_hosts(pki), lineage_of(pki, node)[0]
    per_host = nodes_per_host(pki.path)
    host, instance = hosts[node], instance_of(node, per_host)
    service = instance.service
    others = [n for n, at in current_hosts(pki).items() if (at, instance_of(n, per_host)) != (host, instance)]
    members = initial if configured in initial else others
    settings = {
        "node": configured,
        "cluster": pki.cluster,
        "members": members_setting({each: hosts[each] for each in members}, per_host),
        **generated_settings(host, instance),
    }
    lines = [f"{name} = {toml_string(at) if isinstance(at, str) else at}" for name, at in settings.items()]
    folder = pki.path / f"node-{node}"
    replace_file(folder / "comity.toml", "\n".join([*lines, ""]).encode())
    if not (folder / MASTER_KEY_FILE).exists():
        replace_file(folder / MASTER_KEY_FILE, f"{create_secret(pki.path / MASTER_KEY_FILE)}\n".encode())
    replace_file(folder / f"{service.name}.service", node_unit(service).encode())
    return write_node_installer(pki, node)


def write_node_installer(pki: PkiDirectory, node: int) -> str:
    """Write only the installer of a node's folder. The result is that of `write_node_folder`."""
    lineage, host, add_command = lineage_of(pki, node), all_hosts(pki)[node], ""
    instance = instance_of(node, nodes_per_host(pki.path))
    if node == lineage[0] and node not in initial_nodes(pki):
        addresses = join_address(host, instance.ports.peer), join_address(host, instance.ports.redis)
        add_command = shlex.join(["comity", "member", "add", str(node), *addresses])
    if (unit := pki.path / f"node-{node}" / f"{instance.service.name}.service").exists():
        replace_file(unit, with_start_check(unit.read_text()).encode())
    write_installer(
        pki.path / f"node-{node}",
        instance.service,
        str(node),
        lineage=lineage,
        add_command=add_command,
        per_host=instance.per_host,
    )
    return add_command
