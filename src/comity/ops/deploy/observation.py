"""Corrects the description by what the hosts have. An operator's changes there always prevail."""

from collections.abc import Iterator
from contextlib import suppress

from msgspec.structs import replace

from comity.node.runtime.messages.backup import Progress
from comity.ops.backup_control import backup_progress
from comity.ops.deploy import own_settings
from comity.ops.deploy.adoption import public_url
from comity.ops.deploy.deployment import Deployment, Node
from comity.ops.deploy.description import Backup
from comity.ops.deploy.host import Host, HostError, ServiceFacts
from comity.ops.errors import CommandError
from comity.ops.hosts import backup
from comity.ops.hosts.nodes import generated_settings
from comity.ops.rebuild.cluster_state import REBUILD_ID_STEP


def installed(deployment: Deployment, node: Node) -> ServiceFacts | None:
    """Return the facts of a node's service, unless its host is down or no longer has that node."""
    with suppress(HostError, ValueError):
        found = deployment.facts(node).node
        if deployment.is_ours(found.authority) and (int(found.installed_id) - node.id) % REBUILD_ID_STEP == 0:
            return found
    return None


def backup_services(deployment: Deployment) -> Iterator[tuple[Host, ServiceFacts]]:
    """Yield each known host that has the backup's service."""
    places: dict[str, Node | Host] = {str(each.host): each for each in deployment.nodes()}
    present = deployment.description.backup
    for login in filter(None, (deployment.logins.backup, present.host if present else "")):
        places.setdefault(str(Host(login)), deployment.host_of(login))
    for place in places.values():
        with suppress(HostError):
            if (found := deployment.facts(place).backup).installed_id and deployment.is_ours(found.authority):
                yield place.host if isinstance(place, Node) else place, found


def observe_settings(deployment: Deployment) -> list[str]:
    """Record the settings on the members' hosts. Return a line for each node whose record this changes."""
    members, changes = [], []
    for member in deployment.description.members:
        node = deployment.node_at(member.id, member.address)
        old = new = member.settings
        if (found := installed(deployment, node)) and (text := found.settings_before or found.settings):
            with suppress(ValueError):  # No node has run with such a file.
                new = own_settings.record(
                    deployment.pki, text, generated_settings(node.address, node.instance)
                )
        members.append(replace(member, login=node.host.destination, settings=new))
        before, after = old or {}, new or {}
        if names := [name for name in before | after if before.get(name) != after.get(name)]:
            changes.append(f"{node} keeps the settings that its host has: {', '.join(names)}")
    deployment.description = deployment.description.changed(members=tuple(members))
    return changes


def observe_backup(deployment: Deployment) -> None:
    """Record a backup that was moved by other means, once it has a recovery point."""
    running = {host: found for host, found in backup_services(deployment) if found.is_active}
    if len(running) != 1:
        return
    host, found = running.popitem()
    target = backup.target_in(found.target_line)
    seen = Backup(public_url(target), host.destination)
    progress = progress_in(deployment, target) if target and seen != deployment.description.backup else None
    if progress and progress.newest_ms:
        deployment.description = deployment.description.with_backup(seen)


def progress_in(deployment: Deployment, target: str) -> Progress | None:
    """Return the status of the cluster's backup, if that is known to use this target."""
    with suppress(CommandError):
        if (found := backup_progress(deployment.cluster.url)) and backup.is_same_target(found.target, target):
            return found
    return None
