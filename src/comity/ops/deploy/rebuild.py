"""`comity deploy rebuild`: the steps of `comity rebuild`, done from the administration machine."""

from enum import Enum, auto
from functools import partial
from pathlib import Path

import msgspec

from comity.ops.backup_control import backup_progress
from comity.ops.deploy import backup_service, checks, fronts, gateways, node_settings, services, startup
from comity.ops.deploy.deployment import Deployment, Node, failure_among
from comity.ops.deploy.plan import Plan, refuse
from comity.ops.deploy.survey import Survey
from comity.ops.hosts.nodes import address_of, all_hosts, lineage_of, write_node_folder
from comity.ops.hosts.rendering import INSTALLER
from comity.ops.rebuild.cluster_state import REBUILD_ID_STEP
from comity.ops.rebuild.procedure import advance_rebuild, invite_replacement
from comity.server.certificates import NODE
from comity.server.replacement import DAMAGED_DIR_PREFIX, REPLACEMENT_FILE


class Stage(Enum):
    """Where an earlier rebuild of a node has stopped. No file records that, so `_stage_of` infers it."""

    NOT_BEGUN = auto()
    """The host's `successor.json` does not name the newest member in its place, so every step is due, with
    a further ID. The same holds after a complete rebuild, if the node has failed again or `--force` is given.
    """
    INVITED = auto()
    """The successor is a member beside its predecessor. It has yet to start, catch up or take over."""
    TAKEN_OVER = auto()
    """The successor is healthy and alone in its place, but a predecessor's certificate is still valid."""
    REVOKED = auto()
    """At most the closing steps are left. They are harmless to repeat."""


def _stage_of(survey: Survey, node: Node, successor_id: int, issued: list[int], *, force: bool) -> Stage:
    if successor_id != node.id:
        return Stage.NOT_BEGUN
    if len(survey.in_place_of(node)) > 1:
        return Stage.INVITED
    if not survey.state.is_healthy(node.id):
        return Stage.NOT_BEGUN
    if any(services.has_certificate(survey.deployment, each) for each in issued if each < node.id):
        return Stage.TAKEN_OVER
    return Stage.NOT_BEGUN if force else Stage.REVOKED


def plan_rebuild(
    deployment: Deployment, node: int, *, force: bool = False, package: Path | None = None
) -> Plan:
    """Plan to give a node a new ID on the same host, and to copy its data from the others. With `force`, the
    node may be healthy. An interrupted rebuild continues from its `Stage`.

    A node's *place* is its first ID, which its settings keep. Each rebuild adds `REBUILD_ID_STEP` to the ID.
    """
    survey = Survey.of(deployment)
    old = _reachable_server(survey, node)
    facts = checks.check_host(deployment, old, may_be_blank=True)
    lineage = [each.id for each in survey.in_place_of(old)]  # The place's members, oldest first.
    if lineage[0] not in all_hosts(deployment.pki):
        refuse(f"{deployment.path} has no record of {old}; {checks.OUTDATED_ADVICE}")
    issued = lineage_of(deployment.pki, lineage[0])  # All its IDs that have had a certificate.
    place = node_settings.configured_id(facts.node.settings) or issued[0]
    is_healthy = survey.state.is_healthy(old.id)
    stage = _stage_of(survey, old, facts.node.successor_id, issued, force=force)
    plan, new = Plan(""), old
    if stage is Stage.NOT_BEGUN:
        if is_healthy:
            _check_healthy(deployment, old, force=force)
        deployment.cluster.require_majority_without(lineage)
        checks.check_space(old, facts, survey.data_bytes)
        checks.check_key_source(plan, deployment, old)
        services.provide_programs(plan, deployment, {old.host: facts}, package, survey.versions)
        checks.check_network(deployment, [old], [each for each in survey.healthy if each != old])
        plan.losses += survey.state.warnings()
        new = deployment.node_at(old.id + REBUILD_ID_STEP, old.address)
        plan.add(f"stop {old}", partial(_stop, deployment, old, lineage))
        plan.add(
            f"add node {new.id} in its place; the old files go to {old.service.data}/{DAMAGED_DIR_PREFIX}*",
            partial(_invite, deployment, place, new),
        )
    nodes = [new if each == old else each for each in survey.members if each.id not in lineage[:-1]]
    others = [each for each in survey.manageable if each.place != old.place]
    down = survey.excused - set(lineage)
    plan.warnings += [
        f"{each} is down too; if its data is lost, afterwards run comity deploy rebuild {each.id}"
        for each in survey.beside(old)
        if each.id in down
    ]

    def watch() -> str:
        return failure_among([new])

    if stage is Stage.NOT_BEGUN or not is_healthy:
        plan.add(f"start {new}", partial(_start, deployment, new, nodes))
    plan.add(f"wait until node {new.id} has the data and votes", partial(_catch_up, deployment, place, new))

    def revoke() -> None:
        services.revoke_nodes(deployment, [each for each in (*issued, *lineage) if each < new.id])
        services.deliver_certificates(deployment, [*others, new])

    plan.add("revoke the old certificate on all nodes", revoke)
    gateways.plan_updates(plan, deployment, survey.gateways, nodes)
    plan.add("write and read through each node", lambda: deployment.cluster.verify(down, watch))
    _plan_backup(plan, survey, old)
    fronts.plan_update(plan, deployment, package)
    plan.result = f"node {place} is rebuilt, and is now {new}"
    if stage is Stage.REVOKED:
        plan.result = f"{new} is healthy since its last rebuild; pass --force to rebuild it again"
    return plan


def _reachable_server(survey: Survey, node: int) -> Node:
    old = survey.named(node)
    if old in survey.gateways:
        refuse(
            f"{old} has no data of its own; run {gateways.install_command(old)}; if its files are damaged, "
            f"first run comity deploy remove {old.id}"
        )
    if old not in survey.members:
        refuse(f"node {node} is not a member; add its host with comity deploy add")
    if error := survey.deployment.login_error(old):
        refuse(f"{error}\nif the host is lost, run comity deploy replace {node} HOST --package WHEEL")
    return old


def _check_healthy(deployment: Deployment, node: Node, *, force: bool) -> None:
    if not force:
        refuse(f"node {node.id} is healthy; pass --force to rebuild it anyway")
    checks.check_stoppable(deployment, node)
    if (facts := deployment.facts(node)).version:
        startup.check_kept_settings(deployment, node, facts.program)


def _plan_backup(plan: Plan, survey: Survey, old: Node) -> None:
    deployment = survey.deployment
    is_here = str(deployment.backup_host(survey.manageable)) == str(old.host)
    is_lost = is_here and not deployment.facts(old).backup.is_active
    if is_lost and backup_progress(deployment.cluster.url):  # Otherwise the operator has stopped it.
        services.backup_facts(deployment, old.host, [old])
        backup_service.check_archive(plan, deployment, old.host)
        plan.add(
            f"start the backup on {old.address}, and wait for a recovery point",
            partial(deployment.install_backup, old.host),
        )


def _stop(deployment: Deployment, old: Node, lineage: list[int]) -> None:
    deployment.cluster.require_majority_without(lineage)
    if deployment.facts(old).node.has_unit:
        old.host.systemctl("stop", old.service)


def _issue(deployment: Deployment, node: Node) -> None:
    """Give a rebuilt node a folder, with the names in its predecessor's certificate."""
    pki = deployment.pki
    issued = (each for each in reversed(pki.issued) if each.kind == NODE)
    names = (each.hosts for each in issued if (int(each.name) - node.id) % REBUILD_ID_STEP == 0)
    pki.issue_node(
        node.id, next((each for each in names if address_of(each) == node.address), [node.address])
    )
    write_node_folder(pki, node.id)


def _invite(deployment: Deployment, place: int, new: Node) -> None:
    cluster = deployment.cluster
    cluster.open_admin_ports()
    successor = invite_replacement(cluster.state(), place, {"peer": new.peer, "redis": new.redis})
    if successor.node != new.id:
        refuse(f"the members have changed, and the new node is {successor.node} instead of {new.id}")
    _issue(deployment, new)
    deployment.equip(new)
    # A reinstalled host lacks the account, and the files that it has kept belong to another user ID.
    deployment.install(new, start=False, as_is=True)
    script = 'find "$1/" -mindepth 1 -maxdepth 1 ! -name lost+found ! -user "$2" -exec chown -hR "$2:" {} +'
    new.host.run(script, new.service.data, new.service.name)
    path = f"{new.service.data}/{REPLACEMENT_FILE}"
    new.host.write(path, msgspec.json.encode(successor) + b"\n", new.service.name)


def _start(deployment: Deployment, new: Node, nodes: list[Node]) -> None:
    if not (deployment.folder(new) / INSTALLER).exists():  # The operator has begun with `comity rebuild`.
        _issue(deployment, new)
    node_settings.update_members(deployment, new, nodes)
    deployment.install(new)


def _catch_up(deployment: Deployment, place: int, new: Node) -> None:
    cluster = deployment.cluster
    if new.instance.is_shared:
        cluster.wait_for_machines([new.id], lambda: failure_among([new]))
    cluster.open_admin_ports()
    cluster.wait(lambda: advance_rebuild(cluster.url, place, new.id), lambda: failure_among([new]))
