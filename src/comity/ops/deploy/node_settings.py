"""Reads and edits the settings on a node's host, which belong to the operator."""

import re
import tomllib
from collections.abc import Sequence
from typing import Any

from comity.ops.deploy import settings_edits
from comity.ops.deploy.deployment import Deployment, Node
from comity.ops.deploy.roles import GATEWAY_SETTING
from comity.ops.hosts.nodes import members_setting
from comity.ops.hosts.rendering import toml_string

_MEMBERS = re.compile(r"""^[ \t]*members[ \t]*=[ \t]*("{3}|'{3}|"|').*?\1""", re.MULTILINE | re.DOTALL)


def not_inherited(deployment: Deployment, new: Node) -> list[str]:
    """Return the names of the operator's settings that members have, and that a new node will lack."""
    names = {name for each in deployment.description.servers for name in each.settings or ()}
    if new.instance.is_shared:  # The installer divides the host's memory.
        names.discard("memory_bytes")
    return sorted(names - deployment.settings_for(new).keys())


def configured_id(text: str) -> int:
    """Return the setting `node`, or 0. A rebuilt node keeps its first ID there."""
    node = _parsed(text).get("node")
    return node if isinstance(node, int) else 0


def is_for_gateway(text: str) -> bool:
    """Return whether a node with these settings starts as a gateway."""
    return bool(_parsed(text).get(GATEWAY_SETTING))


def member_ids(text: str) -> set[int]:
    """Return the node IDs in the setting `members`."""
    return {int(each) for each in re.findall(r"(?:^|,)\s*(\d+)\s*=", str(_parsed(text).get("members")))}


def with_members(text: str, node: Node, nodes: Sequence[Node]) -> str | None:
    """Return a node's settings with these members and nothing else changed, or None if that is impossible."""
    before, own = _parsed(text), configured_id(text) or node.id
    newest = {each.place: each for each in nodes}  # A place has two members during a rebuild.
    hosts = {own if place == node.place else each.id: each.address for place, each in newest.items()}
    members = members_setting(hosts, node.instance.per_host)
    edited = _MEMBERS.sub(lambda _: f"members = {toml_string(members)}", text, count=1)
    return edited if _parsed(edited) == before | {"members": members} else None


def update_members(deployment: Deployment, node: Node, nodes: Sequence[Node]) -> None:
    """Set `members` on a node's host. The node needs it only at its next start."""
    path = node.service.settings
    text = node.host.read(path)
    edited = with_members(text, node, nodes)
    if edited and is_for_gateway(edited) and not node.is_gateway:  # It has been promoted.
        edited = settings_edits.edited(edited, {GATEWAY_SETTING: None})
    if edited is None:
        deployment.report(f"  cannot edit {path} on {node.address}; update its setting members yourself")
    elif edited != text:
        node.host.write(path, edited.encode())


def _parsed(text: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        return {}
