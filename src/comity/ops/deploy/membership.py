"""`comity deploy add` and `comity deploy replace`."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from comity.keyspaces.catalogue import DEFAULT
from comity.ops.backup_control import backup_progress
from comity.ops.deploy import admin_profile, checks, node_settings, services
from comity.ops.deploy.cluster import ELECTION_TIMEOUT_S
from comity.ops.deploy.deployment import Deployment, NewHost, Node, failure_among
from comity.ops.deploy.host import HostFacts
from comity.ops.deploy.plan import Plan, refuse
from comity.ops.deploy.survey import Survey
from comity.ops.errors import CommandError
from comity.ops.hosts.backup import archive_directory
from comity.ops.hosts.nodes import all_hosts, write_node_folder
from comity.ops.rebuild.cluster_state import REBUILD_ID_STEP, ClusterState
from comity.ops.rebuild.procedure import change_members


def plan_add(deployment: Deployment, host: NewHost, package: Path | None = None) -> Plan:
    """Plan to add a node on a host, as a voter."""
    deployment.logins.nodes[host.address] = host.host.destination
    survey = Survey.of(deployment)
    plan = Plan("")
    new = _plan_learner(plan, deployment, survey, host, package)
    if new.id not in _members(survey.state)["voters"]:
        plan.add(f"let node {new.id} vote once it has caught up", partial(promote, deployment, new))
    _plan_follow_up(plan, deployment, survey, new, [], package)
    plan.result = f"{new} is a member; give {new.redis} to your clients and your monitoring"
    return plan


def plan_replace(deployment: Deployment, node: int, host: NewHost, package: Path | None = None) -> Plan:
    """Plan to replace a node, working or not, with a new one on another host."""
    deployment.logins.nodes[host.address] = host.host.destination
    survey = Survey.of(deployment)
    old = survey.named(node)
    if old.address == host.address:
        refuse(f"node {old.id} is on {old.address} already; run comity deploy rebuild {node}", 2)
    leaving, present = survey.on(old.address), survey.on(host.address)
    if old not in leaving and (leaving or not present):
        refuse(f"node {node} is not a member; add a node with comity deploy add")
    if present and {old.id, present[-1].id} <= set(_members(survey.state)["voters"]):
        refuse(f"{present[-1]} is a member already; remove node {old.id} with comity member remove")
    plan, ids = Plan(""), [each.id for each in leaving]
    is_down = bool(leaving) and not survey.state.is_healthy(old.id)
    if leaving:
        deployment.cluster.require_majority_without(ids)
    found = deployment.facts(old).node if deployment.can_reach(old) else None
    is_ours = found is not None and deployment.is_ours(found.authority) and bool(found.installed_id)
    if is_ours:
        checks.check_host(deployment, old)
    elif found is None:
        plan.warnings.append(
            f"{old.address} cannot be reached and keeps its keys; make sure that it stays off"
        )
    (plan.losses if is_down else plan.warnings).extend(
        survey.state.warnings(is_lost=is_down) if leaving else ()
    )
    if is_down and is_ours and found is not None and found.is_active:  # It might accept writes that are lost.
        plan.add(f"stop {old}", partial(_stop, deployment, old, ids))
    new = _plan_learner(plan, deployment, survey, host, package)
    if leaving:
        plan.add(
            f"let node {new.id} vote in place of node {old.id} once it has caught up",
            partial(promote, deployment, new, ids),
        )
    down = survey.down - {new.id}
    plan.add(
        f"wait until the replicas of node {old.id} have moved",
        partial(_move_replicas, deployment, old, new, down),
    )
    if is_ours:
        plan.add(
            f"stop {old} for good, and move its files aside",
            partial(services.remove_service, old.host, old.service, deployment.report),
        )
    _plan_follow_up(plan, deployment, survey, new, [old], package)
    plan.result = f"{new} has replaced node {old.id}; tell your clients and your monitoring"
    return plan


def _members(state: ClusterState) -> dict[str, list[int]]:
    members: dict[str, list[int]] = state.leader.keyspaces[DEFAULT]["members"]
    return members


def _plan_learner(
    plan: Plan, deployment: Deployment, survey: Survey, host: NewHost, package: Path | None
) -> Node:
    """Plan what remains until the host runs a learner, and return that node."""
    present = survey.on(host.address)
    new = present[-1] if present else deployment.node_at(_unused_id(deployment, survey), host.address)
    if present and new.id in _members(survey.state)["voters"]:
        if not survey.state.is_healthy(new.id):
            refuse(f"{new} is a member already, and is down; start it, or run comity deploy rebuild {new.id}")
        return new
    if len(present) > 1:
        refuse(f"node {present[0].id} is being rebuilt; repeat comity deploy rebuild {present[0].id}")
    facts = deployment.facts(new)
    if former := _former_member(deployment, survey, new, facts):
        if checks.check_host(deployment, former).node.is_active:  # Its replicas may still be moving.
            deployment.cluster.require_majority_without([former.id])
        plan.add(
            f"move aside the files of {former}, which was removed",
            partial(services.remove_service, new.host, new.service, deployment.report),
        )
    else:
        checks.check_host(deployment, new, may_be_blank=True, is_new=True)
    if present and survey.state.is_healthy(new.id):
        return new
    others = [each for each in survey.healthy if each != new]
    checks.check_space(new, facts, survey.data_bytes)
    services.provide_programs(plan, deployment, {new.host: facts}, package, survey.versions)
    checks.check_network(deployment, [new], others)
    if added := node_settings.additions(deployment.facts(others[0]).node.settings if others else ""):
        plan.warnings.append(
            f"{others[0]} also has the settings {', '.join(added)}; give node {new.id} its own in "
            f"{new.service.settings}, and restart it"
        )
    plan.add(f"add {new} as a learner, and start it", partial(join, deployment, new, host.names))
    return new


def _unused_id(deployment: Deployment, survey: Survey) -> int:
    """Return an ID that no node has had, and that no rebuild will choose."""
    used = {each % REBUILD_ID_STEP for each in (*all_hosts(deployment.pki), *survey.state.leader.addresses)}
    return max(used) + 1


def _former_member(deployment: Deployment, survey: Survey, new: Node, facts: HostFacts) -> Node | None:
    """Return the removed node whose files are still on the host of `new`, if there is one."""
    found = facts.node
    if not (found.installed_id.isdecimal() and deployment.is_ours(found.authority)):
        return None
    node = int(found.installed_id)
    is_member = any((each.id - node) % REBUILD_ID_STEP == 0 for each in survey.members)
    return None if is_member else deployment.node_at(node, new.address)


def _stop(deployment: Deployment, node: Node, leaving: Sequence[int]) -> None:
    deployment.cluster.require_majority_without(leaving)
    node.host.systemctl("stop", node.service)


def join(deployment: Deployment, new: Node, names: Sequence[str]) -> None:
    cluster, pki = deployment.cluster, deployment.pki
    # An interrupted task, or a node that was removed by hand, may have left a certificate for the host.
    services.revoke_nodes(
        deployment, [n for n, at in all_hosts(pki).items() if at == new.address and n != new.id]
    )
    if not services.has_certificate(deployment, new.id):
        pki.issue_node(new.id, names)
    write_node_folder(pki, new.id)
    cluster.open_admin_ports()
    token = cluster.execute("COMITY.TOKEN", "INVITE", str(new.id))

    def pending() -> str:
        state = cluster.current_state()
        if isinstance(state, str):
            return state
        if new.id in state.leader.addresses:
            return ""
        change = {"action": "add", "node": new.id, "peer": new.peer, "redis": new.redis, "keyspace": DEFAULT}
        return change_members(state.leader, change)

    cluster.wait(pending, timeout_s=ELECTION_TIMEOUT_S)
    deployment.install(new, join_token=token)


def next_change(state: ClusterState, node: int, leaving: Sequence[int] = ()) -> dict[str, Any] | str:
    """Return the change that makes the learner `node` a voter in place of `leaving`, or what to wait for, or
    "" if it is done.
    """
    members = _members(state)
    voters, learners = set(members["voters"]), set(members["learners"])
    if members["outgoing"]:
        return "the members are changing"
    if node in voters and not (voters | learners).intersection(leaving):
        return ""
    if not state.is_healthy(node):
        return f"node {node} has not connected to the leader"
    if blocker := next(state.removal_blockers(leaving), ""):
        return blocker
    if idle := learners.intersection(leaving):
        return {"action": "remove", "node": min(idle)}
    if voters.intersection(leaving):  # One change, so that the quorum never grows by a node that is down.
        return {"action": "replace", "voters": sorted(voters.difference(leaving) | {node})}
    return {"action": "promote", "node": node}


def promote(deployment: Deployment, new: Node, leaving: Sequence[int] = ()) -> None:
    cluster = deployment.cluster
    cluster.open_admin_ports()

    def pending() -> str:
        state = cluster.current_state()
        if isinstance(state, str):
            return state
        if isinstance(change := next_change(state, new.id, leaving), str):
            return change
        return change_members(state.leader, change | {"keyspace": DEFAULT}) or "the members are changing"

    cluster.wait(pending, lambda: failure_among([new]))


def _move_replicas(deployment: Deployment, old: Node, new: Node, down: set[int]) -> None:
    cluster = deployment.cluster

    def pending() -> str:
        state = cluster.current_state()
        if isinstance(state, str):
            return state
        for name, nodes in state.placement_updates(old.id, new.id):
            try:
                cluster.execute("KEYSPACE", "ALTER", name, "NODES", ",".join(map(str, nodes)))
            except CommandError as error:
                return f"keyspace {name!r}: {error}"
            return f"keyspace {name!r} is moving to node {new.id}"
        if names := state.unfinished_keyspaces():
            return f"keyspaces are being copied: {', '.join(names[:5])}"
        return cluster.unsettled(down)

    cluster.wait(pending, lambda: failure_among([new]))


def _plan_follow_up(
    plan: Plan, deployment: Deployment, survey: Survey, new: Node, gone: Sequence[Node], package: Path | None
) -> None:
    """Plan to tell the nodes, the backup and the profile that `new` has come, and that `gone` have left."""
    left = {each.address for each in gone}
    nodes = [*(each for each in survey.members if each.address not in (new.address, *left)), new]
    others = [each for each in nodes if each != new and each in survey.manageable]
    for node in nodes:
        if node != new and node not in others:
            plan.warnings.append(f"{node} cannot be updated; when it is back, run comity deploy renew")
    if gone:
        ids = [node for node, at in all_hosts(deployment.pki).items() if at in left]
        plan.add(
            f"revoke the certificate of node {gone[0].id}", partial(services.revoke_nodes, deployment, ids)
        )

    def update() -> None:
        services.deliver_certificates(deployment, [*others, new])
        for node in (*others, new):
            node_settings.update_members(deployment, node, nodes)
        admin_profile.update_profile(deployment, nodes)

    plan.add("update the nodes' revocation lists and members, and the profile", update)
    down = survey.down - {new.id}
    plan.add(
        "write and read through each node",
        lambda: deployment.cluster.verify(down, lambda: failure_among([new])),
    )
    if deployment.backup_target():
        _plan_backup(plan, deployment, survey, new, gone, package)


def _plan_backup(
    plan: Plan, deployment: Deployment, survey: Survey, new: Node, gone: Sequence[Node], package: Path | None
) -> None:
    """Plan to give the backup the new addresses. It moves to `new` from a host of `gone`."""
    nodes = [each for each in dict.fromkeys((*survey.members, *gone, new)) if deployment.can_reach(each)]
    host = deployment.backup_host(nodes)
    if host is None:
        plan.warnings.append(
            "the backup's host is not known; afterwards run comity deploy install --backup-host HOST"
        )
        return
    if not deployment.chosen_backup_host and str(host) in {str(each.host) for each in gone}:
        if directory := archive_directory(deployment.backup_target()):
            plan.warnings.append(
                f"the backup moves to {new.address}; unless {directory} is shared storage, its earlier "
                f"recovery points stay on {host}"
            )
        host = new.host
        deployment.logins.backup = host.destination
    if str(host) in {str(each.host) for each in survey.members if each not in nodes}:
        plan.warnings.append(f"the backup's host {host} is down; when it is back, run comity deploy install")
        return
    facts = services.backup_facts(deployment, host, nodes)
    if not facts.backup.installed_id and all(str(each.host) != str(host) for each in nodes):
        services.provide_programs(plan, deployment, {host: facts}, package, survey.versions)
    services.remove_other_backups(plan, deployment, host, nodes)
    start = backup_progress(deployment.cluster.url) is not None  # Otherwise the operator has stopped it.
    plan.add(
        f"give the backup on {host} the new addresses{', and wait for a recovery point' * start}",
        partial(deployment.install_backup, host, start=start),
    )
