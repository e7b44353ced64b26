"""The upgrade of a cluster below the floor: all nodes stop, and start with the new release.

The nodes raise their data once they have met, so the way back is a copy of each data directory. Nothing here
decodes the status of an old node, apart from its format.
"""

import time
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial
from typing import NamedTuple

import msgspec
import redis

from comity.formats.versions import FIRST, FLOOR, is_too_old
from comity.ops.deploy import gateways, programs
from comity.ops.deploy.checks import check_host, check_space, check_stoppable
from comity.ops.deploy.deployment import Deployment, Node, by_host
from comity.ops.deploy.host import HostError
from comity.ops.deploy.plan import Plan, refuse
from comity.ops.deploy.programs import Programs, Release
from comity.ops.deploy.rolling import Rollout, restart_service
from comity.ops.node_status import STATUS_TIMEOUT_S
from comity.ops.redis_connection import connect

PROCEDURE = "comity manual reference/earlier-releases"

# A copy beside a mount point might not fit, so it goes into the one folder that a node ignores.
_PLACE = """data=$1 name=$2
if [ -L "$data" ] || mountpoint -q "$data"; then copy=$data/lost+found/$name; else copy=$data.$name; fi
"""
_MEASURE = """du -sk --exclude=lost+found "$data/" 2>/dev/null | cut -f1
ls -d "$copy"-*Z 2>/dev/null || :"""
# It never replaces a copy, because the directory may have been raised since.
_COPY = """rm -rf "$copy.new"
mkdir -p "$copy.new"
chown --reference="$data/" "$copy.new"
chmod --reference="$data/" "$copy.new"
find "$data/" -mindepth 1 -maxdepth 1 ! -name lost+found -exec cp -a --reflink=auto -t "$copy.new" {} +
sync -f "$copy.new"
mv -T "$copy.new" "$copy-$3"
sync "${copy%/*}/"
echo "$copy-$3\""""


class _Format(msgspec.Struct):
    """The part of COMITY.STATUS that all releases share."""

    format: int = FIRST


class Directory(NamedTuple):
    """A node's data directory."""

    size_bytes: int
    has_copy: bool
    """Whether an upgrade to the same release has copied it."""


def format_of(node: Node) -> int:
    """Return the format that a node of any release writes, or 0 if it does not answer."""
    with (
        suppress(redis.RedisError, OSError, ValueError),
        closing(connect(node.redis, STATUS_TIMEOUT_S)) as client,
    ):
        return msgspec.json.decode(client.execute_command("COMITY.STATUS"), type=_Format).format
    return 0


def measure(node: Node, release: Release) -> Directory:
    """Look at a node's data directory. Raises `HostError`."""
    size, *copies = node.host.run(_PLACE + _MEASURE, node.service.data, f"before-{release.version}").split()
    return Directory(int(size) << 10, bool(copies))


def copy_directory(node: Node, release: Release) -> str:
    """Copy the data directory of a stopped node, and return the copy's path. Raises `HostError`."""
    moment = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    return node.host.run(_PLACE + _COPY, node.service.data, f"before-{release.version}", moment).strip()


def is_needed(deployment: Deployment, release: Release) -> bool:
    """Return whether the cluster's data may be below the floor. Refuse if a finalization would fix that."""
    seen = deployment.cluster.statuses()
    if any(each.status and each.status.format >= FLOOR for each in seen):
        return False
    nodes, installed = deployment.nodes(), list[Programs]()
    for host in dict.fromkeys(each.host for each in nodes):
        with suppress(HostError):  # The plan reports it.
            installed.append(programs.survey(host, release))
    written = min(filter(None, map(format_of, nodes)), default=FLOOR)
    is_old = is_too_old(written)
    if is_old and {each.contents.format for each in installed} == {FLOOR}:
        if all(each.selected == release.program for each in installed):
            return False
        refuse(
            f"the cluster's last upgrade is not finalized, so it has format {written}, and a rolling upgrade "
            f"needs {FLOOR}; nothing was changed; first run comity deploy upgrade --finalize"
        )
    return is_old or any(_may_have_old_data(each, release) for each in installed)


def _may_have_old_data(found: Programs, release: Release) -> bool:
    """The previous program tells of an upgrade that was interrupted, or that may not have been finalized."""
    is_next = found.contents.format == FLOOR or found.selects(release.program)
    was_old = found.previous is not None and is_too_old(found.previous.format)
    return is_too_old(found.contents.format) or (is_next and was_old)


def rollout_of(deployment: Deployment, plan: Plan) -> Rollout:
    """Check the hosts of all members. Every server must take part, because the nodes wait for each other."""
    nodes, excused = deployment.nodes(), set()
    for node in deployment.gateways():
        if reason := gateways.unmanaged_reason(deployment, node):
            plan.warnings.append(f"{node} is left to you: {reason}; start it with the new release yourself")
            excused.add(node.id)
        else:
            nodes = [*nodes, node]
    for node in nodes:
        try:
            has_data = check_host(deployment, node).node.data_entries
        except HostError as error:
            refuse(
                f"all nodes must stop for this upgrade, and {node} cannot be checked: {error}; nothing was "
                "changed; start its host, or remove the node with the cluster's present release"
            )
        if not has_data:
            refuse(f"{node} has no data; first rebuild or remove it with the cluster's present release")
        if format_of(node):
            check_stoppable(deployment, node)
    return Rollout(deployment, None, {}, nodes, excused, expects_leader=True)


def add_steps(plan: Plan, rollout: Rollout, release: Release, switched: Sequence[Node]) -> None:
    """Stop all nodes, copy their directories and start them. `switched` have the release selected already."""
    deployment, nodes = rollout.deployment, rollout.nodes
    plan.losses.append(
        f"a rolling upgrade needs a cluster that runs in format {FLOOR} or later, so all nodes must stop; "
        "they serve no clients until their data directories are copied"
    )
    plan.losses.append(
        "comity deploy rollback cannot undo this; the copies lead back, without later writes and without "
        f"the keys in external backends; see {PROCEDURE}"
    )
    for node in sorted(nodes, key=lambda each: not each.is_gateway):
        plan.add(f"stop {node}", partial(node.host.systemctl, "stop", node.service))
    for group in by_host(nodes):
        found = {node: measure(node, release) for node in group}
        uncopied = [node for node in group if not (node in switched and found[node].has_copy)]
        for node in uncopied:
            check_space(node, deployment.facts(node), sum(found[each].size_bytes for each in uncopied))
        text = f"{'copy the data and ' if uncopied else ''}select {release} on {group[0].host}"
        plan.add(text, partial(_copy_and_switch, deployment, group[0], uncopied, release))
    for node in nodes:
        plan.add(f"start {node} with {release}", partial(restart_service, node))


def _copy_and_switch(deployment: Deployment, first: Node, uncopied: Sequence[Node], release: Release) -> None:
    for node in uncopied:
        if format_of(node):
            refuse(f"{node} runs again; its host may have booted")
        deployment.report(
            f"  copied to {copy_directory(node, release)}; delete that once you trust {release}"
        )
    programs.switch(first.host, release.program, deployment.report)
