"""Adds settings, the master key, a unit and an installer to the nodes' folders in a PKI directory.

They share a folder with the node's certificate, so a renewal or a revocation needs no second copy.
"""

from __future__ import annotations

import secrets
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from comity.ops.hosts.layout import NODE_SERVICE, PORTS
from comity.ops.hosts.rendering import template, toml_string, write_installer
from comity.ops.rebuild.cluster_state import REBUILD_ID_STEP
from comity.parsing import MAX_LIST_FILE_BYTES, read_json
from comity.parsing.addresses import WILDCARD_HOSTS, join_address
from comity.server.certificates import NODE
from comity.server.pki_dir import PkiDirectory
from comity.system.files import replace_file

MASTER_KEY_FILE = "master.key"
"""Operators keep keys of their own in encryption.key, which a copy of a node's folder must not overwrite."""
INITIAL_NODES_FILE = "initial-nodes.json"
"""The IDs of the nodes that form the cluster. A PKI directory without this file has no installers."""
GENERATED_SETTINGS = (
    "node",
    "cluster",
    "redis",
    "peer",
    "admin",
    "members",
    "data",
    "secrets",
    "encryption_key",
)
"""The settings in a node's folder."""


def address_of(names: Sequence[str]) -> str:
    """Return the name in a certificate that its node listens on: the first that is no wildcard, or ""."""
    bare = (name.strip("[]") for name in names)
    first = next((name for name in bare if "*" not in name and name not in WILDCARD_HOSTS), "")
    return first.encode("idna").decode()


def have_own_hosts(nodes: Mapping[int, Sequence[str]]) -> bool:
    """Return whether each node has a host to itself, as the installers' ports and paths require."""
    return len({address_of(names).lower() for names in nodes.values()} - {""}) == len(nodes)


def current_hosts(pki: PkiDirectory) -> dict[int, str]:
    """Return the hosts by node ID. A host belongs to the newest of its nodes that is not revoked."""
    valid = (each for each in pki.issued if each.kind == NODE and not each.revoked)
    hosts = {int(each.name): address_of(each.hosts) for each in valid}
    owners = {host: node for node, host in hosts.items() if host}
    return {node: host for host, node in owners.items()}


def has_installers(pki: PkiDirectory) -> bool:
    """Return whether `write_initial_folders` has run in this directory."""
    return (pki.path / INITIAL_NODES_FILE).exists()


def create_secret(path: Path) -> str:
    """Return the key or password in a file, which is generated if it is missing."""
    if not path.exists():
        replace_file(path, secrets.token_hex(32).encode() + b"\n")
    return path.read_text().strip()


def write_initial_folders(pki: PkiDirectory) -> None:
    """Complete the folders of a new cluster's nodes."""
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


def members_setting(hosts: Mapping[int, str]) -> str:
    """Return the setting `members` for these hosts by node ID."""
    return ",".join(
        f"{node}={join_address(host, PORTS.peer)}/{join_address(host, PORTS.redis)}"
        for node, host in hosts.items()
    )


def write_node_folder(pki: PkiDirectory, node: int) -> str:
    """Complete the folder of a node that has a certificate. Return the command that adds it to the cluster,
    or "" for an initial or a rebuilt node. Raises `OSError` or `ValueError`.
    """
    initial, hosts, configured = initial_nodes(pki), all_hosts(pki), lineage_of(pki, node)[0]
    host = hosts[node]
    members = initial if configured in initial else [n for n, at in current_hosts(pki).items() if at != host]
    settings = {
        "cluster": pki.cluster,
        "redis": join_address(host, PORTS.redis),
        "peer": join_address(host, PORTS.peer),
        "admin": join_address(host, PORTS.admin),
        "members": members_setting({each: hosts[each] for each in members}),
        "data": NODE_SERVICE.data,
        "secrets": NODE_SERVICE.secrets,
        "encryption_key": f"file:{NODE_SERVICE.secrets}/{MASTER_KEY_FILE}",
    }
    lines = [f"node = {configured}", *(f"{name} = {toml_string(text)}" for name, text in settings.items())]
    folder = pki.path / f"node-{node}"
    replace_file(folder / "comity.toml", "\n".join([*lines, ""]).encode())
    if not (folder / MASTER_KEY_FILE).exists():
        replace_file(folder / MASTER_KEY_FILE, f"{create_secret(pki.path / MASTER_KEY_FILE)}\n".encode())
    replace_file(folder / "comity.service", template("comity.service").encode())
    return write_node_installer(pki, node)


def write_node_installer(pki: PkiDirectory, node: int) -> str:
    """Write only the installer of a node's folder. The result is that of `write_node_folder`."""
    lineage, host, add_command = lineage_of(pki, node), all_hosts(pki)[node], ""
    if node == lineage[0] and node not in initial_nodes(pki):
        addresses = join_address(host, PORTS.peer), join_address(host, PORTS.redis)
        add_command = shlex.join(["comity", "member", "add", str(node), *addresses])
    folder = pki.path / f"node-{node}"
    write_installer(folder, NODE_SERVICE, str(node), lineage=lineage, add_command=add_command)
    return add_command
