"""`comity deploy uninstall`: stop all services for good, and move their files aside."""

from functools import partial

from comity.ops.backup_control import RECOVERY_POINT_TIMEOUT_S
from comity.ops.deploy import admin_profile, checks, gateways, services
from comity.ops.deploy.deployment import Deployment, Node
from comity.ops.deploy.host import Host, ServiceFacts
from comity.ops.deploy.plan import Plan, refuse
from comity.ops.errors import CommandError
from comity.ops.hosts.layout import BACKUP_SERVICE
from comity.ops.profile import delete_profile


def plan_uninstall(deployment: Deployment) -> Plan:
    """Plan to remove the nodes and the backup's service. What the backup has stored stays, as do the programs
    and the PKI directory.
    """
    nodes = deployment.nodes()
    checks.check_directory(deployment, nodes)
    places: list[Node | Host] = [*nodes]
    backup_host = deployment.backup_host(nodes)
    backup_hosts = (backup_host, *filter(deployment.can_reach, deployment.former_backup_hosts()))
    places += [at for at in backup_hosts if at and all(str(each.host) != str(at) for each in nodes)]
    reachable = [each for each in places if deployment.can_reach(each)]
    _check_running_servers(deployment)
    missed = [
        f"{each} was left out: {deployment.login_error(each)}" for each in places if each not in reachable
    ]
    plan = Plan(
        f"the cluster is uninstalled; keep {deployment.path} as long as you need its data or its backup",
        warnings=[*missed],
    )
    for host, place in {each.host if isinstance(each, Node) else each: each for each in reachable}.items():
        if _is_installed(deployment, found := deployment.facts(place).backup):
            plan.add(
                f"let the backup on {host} store the last writes, and remove its service",
                partial(_remove_backup, deployment, host, is_running=found.is_active),
            )
    if backup_host is None and deployment.backup_target() and not missed:
        plan.warnings.append("no node's host has the backup; if another host has, pass --backup-host")
    for node in nodes:
        if node in reachable and _is_installed(deployment, deployment.facts(node).node):
            services.plan_removal(plan, deployment, node)
    for node in deployment.gateways():
        gateways.plan_removal(plan, deployment, node)
    if plan.steps:
        plan.losses.append(f"the cluster {deployment.pki.cluster!r} will stop serving its data")

    def verify() -> None:
        if missed:
            raise CommandError("\n".join(missed), 1)
        if answering := [each for each in deployment.cluster.statuses() if each.status]:
            raise CommandError(f"node {answering[0].node} still runs at {answering[0].redis}; stop it", 1)
        if admin_profile.saved_login(deployment):
            delete_profile()

    plan.add("check that no node responds, and delete the cluster's profile", verify)
    return plan


def _is_installed(deployment: Deployment, found: ServiceFacts) -> bool:
    return bool(found.installed_id) and deployment.is_ours(found.authority)


def _check_running_servers(deployment: Deployment) -> None:
    running = {each.node for each in deployment.cluster.statuses() if each.status}
    for node in (each for each in deployment.nodes() if each.id in running):
        if error := deployment.login_error(node):
            refuse(f"{node} is running, but {error}; stop it first")
        if not _is_installed(deployment, deployment.facts(node).node):
            refuse(f"{node} is running, but no installer has set it up; stop it first")
        checks.check_stoppable(deployment, node)


def _remove_backup(deployment: Deployment, host: Host, *, is_running: bool) -> None:
    if is_running:
        try:
            deployment.cluster.wait_for_recovery_point(timeout_s=RECOVERY_POINT_TIMEOUT_S)
        except CommandError as error:  # A broken cluster must be removable, and its data is kept.
            deployment.report(f"  the backup may lack the last writes: {error}")
    deployment.fetch_backup_options(host)  # A restore needs them.
    services.remove_service(host, BACKUP_SERVICE, deployment.report)
