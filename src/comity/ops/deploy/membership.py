"""`comity deploy add`, `replace` and `remove` for servers. `gateway_tasks` has those for gateways."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from comity.keyspaces.catalogue import DEFAULT
from comity.observe.group_status import Membership
from comity.ops.backup_control import backup_progress
from comity.ops.deploy import admin_profile, checks, fronts, gateways, node_settings, roles, services
from comity.ops.deploy.cluster import ELECTION_TIMEOUT_S
from comity.ops.deploy.deployment import Deployment, NewHost, Node, describe, failure_among, numbers_of
from comity.ops.deploy.host import HostFacts
from comity.ops.deploy.plan import Plan, refuse
from comity.ops.deploy.survey import Survey
from comity.ops.errors import CommandError
from comity.ops.hosts.backup import archive_directory
from comity.ops.hosts.creation import tolerance_warning
from comity.ops.hosts.nodes import all_hosts, unused_id, write_node_folder
from comity.ops.rebuild.cluster_state import REBUILD_ID_STEP, ClusterState
from comity.ops.rebuild.procedure import change_members
from comity.system.files import make_directory, replace_file


def plan_add(deployment: Deployment, host: NewHost, package: Path | None = None) -> Plan:
    """Plan to give a host the nodes that it lacks, as voters."""
    deployment.logins.nodes[host.address] = host.host.destination
    plan = Plan("")
    survey = _survey_for_servers(plan, deployment, host)
    new = _plan_learners(plan, deployment, survey, host, package)
    if waiting := [each for each in new if each.id not in _members(survey.state).voters]:
        plan.add(
            f"let {numbers_of(waiting)} vote {_once_ready(waiting)}", partial(promote, deployment, waiting)
        )
    _plan_follow_up(plan, deployment, survey, new, [], package)
    plan.result = (
        f"{describe(new)} {'is a member' if len(new) == 1 else 'are members'}; give "
        f"{', '.join(each.redis for each in new)} to your clients and your monitoring"
    )
    if deployment.per_host > 1:
        count = len({each.place for each in (*survey.members, *new)})
        plan.result += f"\nfor a shard on each node, run comity keyspace alter {DEFAULT} --shards {count}"
    return plan


def plan_replace(deployment: Deployment, node: int, host: NewHost, package: Path | None = None) -> Plan:
    """Plan to replace a node and all others on its host, working or not, with new ones on another host."""
    deployment.logins.nodes[host.address] = host.host.destination
    plan = Plan("")
    survey = _survey_for_servers(plan, deployment, host)
    named = survey.named(node)
    if named.address == host.address:
        refuse(f"node {named.id} is on {named.address} already; run comity deploy rebuild {node}", 2)
    leaving, present = survey.on(named.address), survey.on(host.address)
    if named not in leaving and (leaving or survey.gateways_on(named.address) or not present):
        refuse(f"node {node} is not a member; add a node with comity deploy add")
    old, voters = survey.beside(named), _members(survey.state).voters
    voting = [each for each in present if each.id in voters]
    if voting and (staying := [each for each in old if each.id in voters]):
        refuse(f"{voting[-1]} is a member already; remove {numbers_of(staying)} with comity deploy remove")
    ids = [each.id for each in leaving]
    installed = _prepare_departure(plan, survey, old, ids)
    new = _plan_learners(plan, deployment, survey, host, package)
    if leaving:
        plan.add(
            f"let {numbers_of(new)} vote in place of {numbers_of(old)} {_once_ready(new)}",
            partial(promote, deployment, new, ids),
        )
    _plan_departure(plan, survey, old, new, installed)
    _plan_follow_up(plan, deployment, survey, new, old, package)
    plan.result = (
        f"{describe(new)} {'has' if len(new) == 1 else 'have'} replaced {numbers_of(old)}; tell your clients "
        "and your monitoring"
    )
    return plan


def plan_remove(deployment: Deployment, node: int) -> Plan:
    """Plan to remove a node and all others on its host, working or not, or to finish their removal."""
    survey = Survey.of(deployment)
    named = survey.named(node)
    leaving = survey.on(named.address)
    if named not in leaving and (present := survey.in_place_of(named) or survey.gateways_on(named.address)):
        refuse(f"node {node} is not a member; {present[-1]} has taken its place")
    old, ids = survey.beside(named), [each.id for each in leaving]
    plan = Plan(f"the cluster no longer has {describe(old)}; tell your clients and your monitoring")
    installed = _prepare_departure(plan, survey, old, ids)
    if leaving:
        voters = set(_members(survey.state).voters).difference(ids)
        hosts = {each.address for each in survey.members if each.id in voters}
        plan.warnings += filter(None, [tolerance_warning(len(hosts), deployment.per_host)])
        plan.losses.append(f"{describe(leaving)} will leave the cluster for good")
        plan.add(f"remove {numbers_of(leaving)} from the members", partial(promote, deployment, [], ids))
    _plan_departure(plan, survey, old, [], installed)
    _plan_follow_up(plan, deployment, survey, [], old, None)
    return plan


def _survey_for_servers(plan: Plan, deployment: Deployment, host: NewHost) -> Survey:
    """Count the host's learners as servers, unless they say that they are gateways. The operator, or a task
    with another copy of the directory, may have begun to add them.
    """
    survey = Survey.of(deployment)
    learners = survey.gateways_on(host.address)
    for node in learners:
        is_recorded = node.id in survey.state.leader.gateways
        if is_recorded or node_settings.is_for_gateway(deployment.facts(node).node.settings):
            refuse(
                f"{host.address} has gateway {node.id}; to repair it, run {gateways.install_command(node)}; "
                f"for a server there, first run comity deploy remove {node.id}"
            )
        plan.warnings.append(
            f"learner {node.id} on {node.address} becomes a server, even if it was a gateway"
        )
    return replace(
        survey,
        members=[*survey.members, *(replace(each, is_gateway=False) for each in learners)],
        gateways=[each for each in survey.gateways if each not in learners],
    )


def _prepare_departure(plan: Plan, survey: Survey, old: Sequence[Node], ids: Sequence[int]) -> list[Node]:
    """Check that the cluster can spare the nodes of a host, whose members are `ids`, and plan to stop those
    that are cut off. Return the nodes whose services can be removed.
    """
    deployment = survey.deployment
    lost = [each for each in old if each.id in survey.down]
    if ids:
        deployment.cluster.require_majority_without(ids)
    found = {each: deployment.facts(each).node for each in old if deployment.can_reach(each)}
    installed = [each for each, at in found.items() if deployment.is_ours(at.authority) and at.installed_id]
    for each in installed:
        checks.check_host(deployment, each)
    if len(found) < len(old):
        plan.warnings.append(
            f"{old[0].address} cannot be reached and keeps its keys; make sure that it stays off"
        )
    (plan.losses if lost else plan.warnings).extend(survey.state.warnings(is_lost=bool(lost)) if ids else ())
    for each in installed:
        if each in lost and found[each].is_active:  # It might accept writes that are lost.
            plan.add(f"stop {each}", partial(_stop, deployment, each, ids))
    return installed


def _plan_departure(
    plan: Plan, survey: Survey, old: Sequence[Node], new: Sequence[Node], installed: Sequence[Node]
) -> None:
    deployment, down = survey.deployment, survey.excused - {each.id for each in new}
    plan.add(
        f"wait until the replicas of {numbers_of(old)} have moved",
        partial(_move_replicas, deployment, old, new, down),
    )
    for each in installed:
        services.plan_removal(plan, deployment, each)


def _once_ready(nodes: Sequence[Node]) -> str:
    return f"once {'it has' if len(nodes) == 1 else 'they have'} caught up"


def _members(state: ClusterState) -> Membership:
    return state.leader.keyspaces[DEFAULT].membership


def _plan_learners(
    plan: Plan, deployment: Deployment, survey: Survey, host: NewHost, package: Path | None
) -> list[Node]:
    """Plan what remains until each place on the host runs at least a learner, and return those nodes."""
    used = [*all_hosts(deployment.pki), *survey.state.leader.addresses]
    nodes, joining = [], []
    for instance in deployment.instances:
        new = deployment.node_at(unused_id(used, instance), host.address)
        if present := survey.in_place_of(new):
            new = present[-1]
        used.append(new.id)
        nodes.append(new)
        if _prepare_place(plan, deployment, survey, new):
            joining.append(new)
    if not joining:
        return nodes
    others = [each for each in survey.healthy if each not in joining]
    for new in joining:  # They may share a disk.
        checks.check_space(new, deployment.facts(new), survey.data_bytes * len(joining))
        checks.check_key_source(plan, deployment, new)
    facts = deployment.facts(joining[0])
    services.provide_programs(plan, deployment, {joining[0].host: facts}, package, survey.versions)
    checks.check_network(deployment, joining, others)
    fronts.check_hosts(joining, fronts.port_of(deployment))
    for new in joining:
        if omitted := node_settings.not_inherited(deployment, new):
            plan.warnings.append(
                f"{new} does not get the settings {', '.join(omitted)}, which each host has for itself; "
                f"afterwards run comity deploy configure --on {new.id} NAME=VALUE"
            )
        plan.add(f"add {new} as a learner, and start it", partial(join, deployment, new, host.names))
    return nodes


def _prepare_place(plan: Plan, deployment: Deployment, survey: Survey, new: Node) -> bool:
    """Check the place of `new`, and plan to clear it if need be. Return whether the node has yet to join."""
    present = survey.in_place_of(new)
    if new.id in _members(survey.state).voters:
        if not survey.state.is_healthy(new.id):
            refuse(f"{new} is a member already, and is down; start it, or run comity deploy rebuild {new.id}")
        return False
    if len(present) > 1:
        refuse(f"node {present[0].id} is being rebuilt; repeat comity deploy rebuild {present[0].id}")
    clear_place(plan, deployment, survey, new)
    return not (present and survey.state.is_healthy(new.id))


def clear_place(plan: Plan, deployment: Deployment, survey: Survey, new: Node) -> None:
    """Check the host of a new node, and plan to move aside what a removed one has left there."""
    if former := _former_member(deployment, survey, new, deployment.facts(new)):
        if checks.check_host(deployment, former).node.is_active:  # Its replicas may still be moving.
            deployment.cluster.require_majority_without([former.id])
        plan.add(
            f"move aside the files of {former}, which was removed",
            partial(services.remove_service, new.host, new.service, deployment.report),
        )
    else:
        checks.check_host(deployment, new, may_be_blank=True, is_new=True)


def _former_member(deployment: Deployment, survey: Survey, new: Node, facts: HostFacts) -> Node | None:
    """Return the removed node whose files are still in the place of `new`, if there is one."""
    found = facts.node
    if not (found.installed_id.isdecimal() and deployment.is_ours(found.authority)):
        return None
    node = int(found.installed_id)
    is_member = any((each.id - node) % REBUILD_ID_STEP == 0 for each in (*survey.members, *survey.gateways))
    return None if is_member else deployment.node_at(node, new.address)


def _stop(deployment: Deployment, node: Node, leaving: Sequence[int]) -> None:
    deployment.cluster.require_majority_without(leaving)
    node.host.systemctl("stop", node.service)


def join(deployment: Deployment, new: Node, names: Sequence[str]) -> None:
    """Add a server or a gateway as a learner, and start it. `names` go into its certificate."""
    cluster, pki = deployment.cluster, deployment.pki
    # An interrupted task, or a node that was removed by hand, may have left a certificate for the place.
    known = (deployment.node_at(node, at) for node, at in all_hosts(pki).items() if at == new.address)
    services.revoke_nodes(
        deployment, [each.id for each in known if each.place == new.place and each.id != new.id]
    )
    if not services.has_certificate(deployment, new.id):
        pki.issue_node(new.id, names)
    if not new.is_gateway:
        make_directory(deployment.folder(new), 0o700)
        write_node_folder(pki, new.id)
        replace_file(deployment.folder(new) / roles.SERVER_FILE, b"")
    cluster.open_admin_ports()
    token = cluster.execute("COMITY.TOKEN", "INVITE", str(new.id))

    def pending() -> str:
        state = cluster.current_state()
        if isinstance(state, str):
            return state
        if new.id in state.leader.addresses:
            return ""
        change = {"action": "add", "node": new.id, "peer": new.peer, "redis": new.redis, "keyspace": DEFAULT}
        if new.is_gateway:  # The plan has moved database 0, or the operator has confirmed its exposure.
            change |= {"gateway": True, "with_database_0": True}
        return change_members(state.leader, change)

    cluster.wait(pending, timeout_s=ELECTION_TIMEOUT_S)
    deployment.install(new, join_token=token)


def next_change(
    state: ClusterState, nodes: Collection[int], leaving: Sequence[int] = ()
) -> dict[str, Any] | str:
    """Return the next change that makes the learners `nodes` voters in place of `leaving`, or what to wait
    for, or "" if that is done.
    """
    members = _members(state)
    voters, learners = set(members.voters), set(members.learners)
    if members.outgoing:
        return "the members are changing"
    waiting = set(nodes) - voters
    if not waiting and not (voters | learners).intersection(leaving):
        return ""
    if absent := [each for each in nodes if not state.is_healthy(each)]:
        return f"node {absent[0]} has not connected to the leader"
    if blocker := next(state.removal_blockers(leaving), ""):
        return blocker
    if idle := learners.intersection(leaving):
        return {"action": "remove", "node": min(idle)}
    # In one change, the quorum never grows by a node that is down, and a host's nodes share its replicas.
    if voters.intersection(leaving) or len(waiting) > 1:
        return {"action": "replace", "voters": sorted(voters.difference(leaving) | waiting)}
    return {"action": "promote", "node": min(waiting)}


def promote(deployment: Deployment, new: Sequence[Node], leaving: Sequence[int] = ()) -> None:
    """Let the learners of one host vote, in place of the `leaving` nodes."""
    cluster, ids = deployment.cluster, [each.id for each in new]
    if deployment.per_host > 1:
        cluster.wait_for_machines(ids, lambda: failure_among(new))
    cluster.open_admin_ports()

    def pending() -> str:
        state = cluster.current_state()
        if isinstance(state, str):
            return state
        if isinstance(change := next_change(state, ids, leaving), str):
            return change
        return change_members(state.leader, change | {"keyspace": DEFAULT}) or "the members are changing"

    cluster.wait(pending, lambda: failure_among(new))


def allowed_nodes_after(state: ClusterState, old: Sequence[Node], new: Sequence[Node]) -> dict[str, set[int]]:
    """Return the new NODES of each keyspace that names one of `old`. A successor has the same ports."""
    successors = {each.instance: each.id for each in new}
    found: dict[str, set[int]] = {}
    for node in old:
        for name, nodes in state.placement_updates(node.id, successors[node.instance]):
            found.setdefault(name, set()).update(nodes)
    return found


def _move_replicas(deployment: Deployment, old: Sequence[Node], new: Sequence[Node], down: set[int]) -> None:
    cluster = deployment.cluster

    def pending() -> str:
        state = cluster.current_state()
        if isinstance(state, str):
            return state
        for name, nodes in allowed_nodes_after(state, old, new).items() if new else ():
            try:
                cluster.execute("KEYSPACE", "ALTER", name, "NODES", ",".join(map(str, sorted(nodes))))
            except CommandError as error:
                return f"keyspace {name!r}: {error}"
            return f"keyspace {name!r} is moving to {numbers_of(new)}"
        if names := state.unfinished_keyspaces():
            return f"keyspaces are being copied: {', '.join(names[:5])}"
        return cluster.unsettled(down)

    cluster.wait(pending, lambda: failure_among(new))


def _plan_follow_up(
    plan: Plan,
    deployment: Deployment,
    survey: Survey,
    new: Sequence[Node],
    gone: Sequence[Node],
    package: Path | None,
) -> None:
    """Plan to tell the nodes, the backup and the profile that `new` have come, and that `gone` have left."""
    left = {each.address for each in gone}
    changed = left | {each.address for each in new}
    staying = [each for each in survey.members if each.address not in changed]
    nodes, others = [*staying, *new], [each for each in staying if each in survey.manageable]
    for node in staying:
        if node not in others:
            plan.warnings.append(f"{node} cannot be updated; when it is back, run comity deploy renew")
    if gone:
        kept = {each.id for each in survey.gateways}
        ids = [node for node, at in all_hosts(deployment.pki).items() if at in left and node not in kept]
        plan.add(
            f"revoke the certificate{'s' if len(gone) > 1 else ''} of {numbers_of(gone)}",
            partial(services.revoke_nodes, deployment, ids),
        )

    def update() -> None:
        services.deliver_certificates(deployment, [*others, *new])
        for node in (*others, *new):
            node_settings.update_members(deployment, node, nodes)
        admin_profile.update_profile(deployment, nodes)

    plan.add("update the nodes' revocation lists and members, and the profile", update)
    gateways.plan_updates(plan, deployment, survey.gateways, nodes)
    down = survey.excused - {each.id for each in new}
    plan.add(
        "write and read through each node",
        lambda: deployment.cluster.verify(down, lambda: failure_among(new)),
    )
    if deployment.backup_target():
        _plan_backup(plan, deployment, survey, (new or others)[0], gone, package)
    fronts.plan_update(plan, deployment, package)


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
        f"give the backup on {host} the new addresses{', and wait for a recovery point' if start else ''}",
        partial(deployment.install_backup, host, start=start),
    )
