"""`comity deploy add --gateway`, and `replace` and `remove` for a gateway. None of them changes a vote."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from comity.observe.status import Status
from comity.ops.deploy import checks, gateways, membership, node_settings, services
from comity.ops.deploy.deployment import Deployment, NewHost, Node, failure_among
from comity.ops.deploy.plan import Plan, refuse
from comity.ops.deploy.survey import Survey
from comity.ops.hosts.nodes import all_hosts, unused_id
from comity.ops.rebuild.cluster_state import ClusterState


def is_gateway(deployment: Deployment, node: int, successor: NewHost | None = None) -> bool:
    """Return whether a node is a gateway, or has left and has one as its successor."""
    members = deployment.members()
    address = all_hosts(deployment.pki).get(node)
    found = [each for each in members if each.id == node]
    if not found and successor and all(each.address != address for each in members):
        found = [each for each in members if each.address == successor.address]
    return bool(found) and all(each.is_gateway for each in found)


def plan_add(
    deployment: Deployment, host: NewHost, package: Path | None = None, *, move_database: bool = False
) -> Plan:
    """Plan what remains until a gateway serves on a host. With `move_database`, database 0 first leaves the
    metadata group, of which each gateway has a copy.
    """
    deployment.logins.nodes[host.address] = host.host.destination
    survey, plan = Survey.of(deployment), Plan("")
    holds_data = _holds_data(survey.state)
    if move_database and holds_data:
        _plan_move(plan, survey)
    new = _plan_gateway(plan, survey, host, package, gets_data=holds_data and not move_database)
    _plan_follow_up(plan, survey, new, survey.gateways_on(host.address))
    plan.result = f"{new} works; give {new.redis} to the clients on that machine"
    return plan


def plan_replace(deployment: Deployment, node: int, host: NewHost, package: Path | None = None) -> Plan:
    """Plan to replace a gateway, working or not, with one on another host."""
    deployment.logins.nodes[host.address] = host.host.destination
    survey, plan = Survey.of(deployment), Plan("")
    old = replace(survey.named(node), is_gateway=True)
    if old.address.lower() == host.address.lower():
        refuse(f"gateway {old.id} is on {old.address} already; run {gateways.install_command(old)}", 2)
    new = _plan_gateway(plan, survey, host, package, gets_data=_holds_data(survey.state))
    _plan_departure(plan, survey, old)
    _plan_follow_up(plan, survey, new, [old, *survey.gateways_on(host.address)])
    plan.result = f"{new} has replaced gateway {old.id}; give {new.redis} to its clients"
    return plan


def plan_remove(deployment: Deployment, node: int) -> Plan:
    """Plan to remove a gateway, working or not."""
    survey = Survey.of(deployment)
    old = survey.named(node)
    plan = Plan(f"the cluster no longer has {old}")
    _plan_departure(plan, survey, old)
    _plan_follow_up(plan, survey, None, [old])
    return plan


def _holds_data(state: ClusterState) -> bool:
    """Return whether gateways receive database 0."""
    return (state.leader.status or Status()).gateways_hold_data


def _plan_move(plan: Plan, survey: Survey) -> None:
    deployment, cluster = survey.deployment, survey.deployment.cluster
    if obstacle := (survey.state.leader.status or Status()).isolation_obstacle:
        refuse(obstacle)
    for node in survey.healthy:
        checks.check_space(node, deployment.facts(node), survey.data_bytes)
    plan.warnings += [f"the files of {each} may keep values from before the move" for each in survey.gateways]

    def pending() -> str:
        if isinstance(state := cluster.current_state(), str):
            return state
        seen = (at.status or Status() for node, at in state.responding.items() if node not in survey.excused)
        return "database 0 is moving" if any(each.gateways_hold_data for each in seen) else ""

    def move() -> None:
        cluster.execute("KEYSPACE", "ISOLATE")
        cluster.wait(pending)

    plan.add("move database 0 to a shard that only servers store", move)


def _plan_gateway(
    plan: Plan, survey: Survey, host: NewHost, package: Path | None, *, gets_data: bool
) -> Node:
    """Plan to start the host's gateway, or to install one. Return it."""
    deployment = survey.deployment
    if servers := survey.on(host.address):
        refuse(f"{servers[0]} is a server, which the clients there can use; a gateway needs another host", 2)
    node, must_join = _prepare_host(plan, survey, host)
    facts = deployment.facts(node)
    if must_join:
        checks.check_space(node, facts, survey.data_bytes if gets_data else 0)
        services.provide_programs(plan, deployment, {node.host: facts}, package, survey.versions)
        checks.check_network(deployment, [node], survey.healthy)
        if gets_data:
            plan.losses.append(
                f"{node.address} will store values of database 0; to prevent that, run "
                f"{gateways.install_command(node)} --move-database-0"
            )
        if facts.node.is_active:
            plan.warnings.append(gateways.restart_warning(node))
    if facts.node.installed_id == str(node.id):  # The servers may have changed while it was away.
        members = [*survey.members, node]
        plan.add(
            f"update the members of {node}", partial(node_settings.update_members, deployment, node, members)
        )
    if must_join:
        plan.add(f"add {node}, and start it", partial(membership.join, deployment, node, host.names))
    else:
        start = "without a restart" if facts.node.is_active else "and start it"
        plan.add(f"update the certificates of {node}, {start}", partial(deployment.install, node))
    wait = partial(
        deployment.cluster.wait_until_settled, survey.excused - {node.id}, partial(failure_among, [node])
    )
    plan.add(f"wait until gateway {node.id} serves", wait)
    return node


def _prepare_host(plan: Plan, survey: Survey, host: NewHost) -> tuple[Node, bool]:
    """Plan to retire what cannot serve again. Return the host's gateway, and whether that has to join."""
    deployment, state = survey.deployment, survey.state
    number = unused_id([*all_hosts(deployment.pki), *state.leader.addresses], deployment.instances[0])
    new = replace(deployment.node_at(number, host.address), is_gateway=True)
    if not (present := survey.gateways_on(host.address)):
        membership.clear_place(plan, deployment, survey, new)
        return new, True
    old = present[-1]
    found = checks.check_host(deployment, old, may_be_blank=True, is_new=True).node
    if state.is_healthy(old.id) and not found.installed_id:
        refuse(f"{old} was started by hand; to install it instead, first stop it")
    if services.has_certificate(deployment, old.id):
        if found.data_entries and (state.is_healthy(old.id) or not found.is_active):
            return old, False
        if not found.data_entries and old.id in state.leader.gateways:
            return old, True
    # The cluster admits no other member with an empty directory, so the gateway gets a new ID.
    _plan_departure(plan, survey, old)
    return new, True


def _plan_departure(plan: Plan, survey: Survey, old: Node) -> None:
    """The membership ends last, because only that tells a repeated task that the node was a gateway."""
    deployment = survey.deployment
    deployment.cluster.require_majority_without([old.id])
    gateways.plan_removal(plan, deployment, old)
    plan.add(
        f"revoke the certificate of gateway {old.id}", partial(services.revoke_nodes, deployment, [old.id])
    )
    if old in survey.gateways:
        plan.losses.append(
            f"{old} will leave the cluster for good, and any workers on it lose their connections"
        )
        plan.add(
            f"remove gateway {old.id} from the members", partial(membership.promote, deployment, [], [old.id])
        )


def _plan_follow_up(plan: Plan, survey: Survey, new: Node | None, handled: Sequence[Node]) -> None:
    """Plan to deliver any revocation, and to test the cluster. The `handled` gateways are gone, or `new`."""
    deployment, servers, added = survey.deployment, survey.manageable, [new] if new else []
    plan.warnings += [
        f"{each} cannot be updated; when it is back, run comity deploy renew"
        for each in survey.members
        if each not in servers
    ]

    def update() -> None:
        services.deliver_certificates(deployment, [*servers, *added])
        for node in added:
            node_settings.update_members(deployment, node, [*survey.members, node])

    plan.add("update the nodes' revocation lists", update)
    gateways.plan_updates(
        plan, deployment, [each for each in survey.gateways if each not in handled], survey.members
    )
    down = survey.excused - {each.id for each in added}
    plan.add(
        "write and read through each node",
        lambda: deployment.cluster.verify(down, lambda: failure_among(added)),
    )
