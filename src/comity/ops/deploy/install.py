"""`comity deploy install`: create a cluster, or complete one with its backup and its profile."""

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from comity.backup.errors import BackupError
from comity.node.runtime.config import check_cluster_name
from comity.ops.backup_control import backup_progress
from comity.ops.deploy import (
    admin_profile,
    backup_environment,
    backup_service,
    checks,
    expectations,
    fronts,
    observation,
    programs,
    services,
    shared_hosts,
)
from comity.ops.deploy.adoption import UNFINISHED_FILE
from comity.ops.deploy.deployment import (
    LOGINS_FILE,
    NO_DIRECTORY_ADVICE,
    Deployment,
    NewHost,
    Node,
    by_host,
    failure_among,
)
from comity.ops.deploy.host import Host, HostFacts
from comity.ops.deploy.plan import Plan, refuse
from comity.ops.deploy.target_check import check_target
from comity.ops.doctor.encryption import check_master_keys
from comity.ops.hosts import backup
from comity.ops.hosts.creation import create_directory, tolerance_warning
from comity.ops.hosts.nodes import have_own_places, initial_nodes
from comity.server.errors import SettingsError
from comity.server.pki_dir import ADMIN
from comity.system.files import make_directory, replace_file

_SUMMARY = (
    "the cluster works; see comity status\nstore a copy of {} in a safe place: it has "
    "the keys to the data and the backup\n"
    "so that applications survive restarts and outages, run comity config set comity-outage wait,\n"
    "turn off their clients' resending, and connect them through HAProxy or Sentinel;\n"
    "see comity manual operating/deployment"
)


def plan_install(
    deployment: Deployment,
    hosts: Sequence[NewHost],
    *,
    cluster: str = "",
    target: str = "",
    backup_options: Path | None = None,
    package: Path | None = None,
    per_host: int | None = None,
    etcd_port: int | None = None,
) -> Plan:
    """Plan to install `per_host` nodes on each host, and a backup to `target`. For an existing cluster,
    `hosts` may be empty. `backup_options` is a file of environment variables for the backup. An `etcd_port`
    turns the etcd fronts on, and 0 turns them off.
    """
    exists = deployment.exists
    _check_arguments(deployment, hosts, cluster, target, exists=exists)
    _choose_nodes_per_host(deployment, len(hosts), per_host, exists=exists)
    deployment.logins.nodes |= {each.address: each.host.destination for each in hosts}
    numbered = dict(enumerate((each for each in hosts for _ in deployment.instances), 1))
    nodes = (
        deployment.nodes() if exists else [deployment.node_at(n, at.address) for n, at in numbered.items()]
    )
    facts = {node: checks.check_host(deployment, node, may_be_blank=True, is_new=True) for node in nodes}
    blank = [node for node in nodes if not facts[node].node.data_entries]
    stopped = [node for node in nodes if not facts[node].node.is_active]
    plan = Plan(_SUMMARY.format(deployment.path))
    plan.warnings += filter(None, [tolerance_warning(len(by_host(nodes)), deployment.per_host)])
    if exists and blank:
        _check_blank_nodes(plan, deployment, nodes, blank)
    for node in blank:
        checks.check_space(node, facts[node])
    lacking = {node.host: facts[node] for node in nodes if node in blank or not facts[node].version}
    backup_host: Host | None = None
    options = backup_environment.read(backup_options).encode() if backup_options else None
    is_new, changes_backup = len(blank) == len(nodes), target or options or deployment.chosen_backup_host
    if target := target or deployment.backup_target():
        backup_host = _choose_backup_host(plan, deployment, nodes, target, is_new=is_new)
    elif options is not None or deployment.chosen_backup_host:
        refuse("--backup-env and --backup-host need --backup URL", 2)
    is_apart = all(str(each.host) != str(backup_host) for each in nodes)
    if backup_host and is_apart and not deployment.facts(backup_host).backup.installed_id:
        lacking[backup_host] = deployment.facts(backup_host)
    plan.add(
        f"record the hosts in {deployment.path}"
        if exists
        else f"create the keys and certificates in {deployment.path}",
        partial(_prepare, deployment, cluster, {} if exists else numbered, target, is_new=is_new),
    )
    versions = {found.version for node, found in facts.items() if node.host not in lacking}
    if package and not lacking:
        complete = {node.host: found for node, found in facts.items()}
        if backup_host and is_apart:
            complete[backup_host] = deployment.facts(backup_host)
        _check_installed(package, complete)
    services.provide_programs(plan, deployment, lacking, package, versions)
    if backup_host and changes_backup:  # A bucket's outage must not keep nodes from being started.
        check_target(plan, deployment, backup_host, target, (options or b"").decode(), is_new=is_new)
    if stopped:
        checks.check_network(deployment, nodes)
    for node in nodes:
        if node in stopped or not facts[node].node.installed_id:
            plan.add(f"install and start {node}", partial(_start, deployment, node, node in blank))
    if deployment.per_host > 1:
        is_unfinished = is_new or (deployment.path / UNFINISHED_FILE).exists()
        shared_hosts.plan_use(plan, deployment, nodes, is_new=is_unfinished)
    plan.add("write and read through each node", partial(_verify, deployment, plan))
    fallback = ", with a further password if no saved one works" if exists else ""
    save_profile = partial(admin_profile.create_profile, deployment, nodes)
    plan.add(f"save a profile for the user {ADMIN}{fallback}", save_profile)
    if backup_host:
        _plan_backup(plan, deployment, nodes, backup_host, target, options)
    elif not target:
        plan.warnings.append("the cluster has no backup; to add one, run comity deploy install --backup URL")
    _plan_fronts(plan, deployment, nodes, package, etcd_port)
    return plan


def _plan_fronts(
    plan: Plan, deployment: Deployment, nodes: list[Node], package: Path | None, port: int | None
) -> None:
    if port is None or port:
        fronts.check_hosts(nodes, port or 0)
        if port and fronts.port_of(deployment) not in (0, port):
            plan.losses.append(f"etcd's clients must move from port {fronts.port_of(deployment)} to {port}")
        fronts.plan_update(plan, deployment, package, port or 0)
    elif deployment.exists:
        fronts.plan_removal(plan, deployment, nodes)


def _check_arguments(
    deployment: Deployment, hosts: Sequence[NewHost], cluster: str, target: str, *, exists: bool
) -> None:
    try:
        if cluster:
            check_cluster_name(cluster)
        if target:
            backup.archive_directory(target)
    except (BackupError, ValueError) as error:
        refuse(str(error), 2)
    if not have_own_places({number: each.names for number, each in enumerate(hosts, 1)}):
        refuse("name each host once; for several nodes on each, pass --nodes-per-host", 2)
    if not exists:
        if not hosts:
            refuse(
                f"{deployment.path} has no cluster; name the hosts of a new one, or {NO_DIRECTORY_ADVICE}", 2
            )
        return
    addresses = [nodes[0].address for nodes in by_host(deployment.nodes())]
    if (hosts and {each.address for each in hosts} != set(addresses)) or cluster not in (
        "",
        deployment.pki.cluster,
    ):
        refuse(
            f"{deployment.path} belongs to the cluster {deployment.pki.cluster!r} on {', '.join(addresses)}; "
            "change that with comity deploy add or replace, or pass another directory as --secrets",
            2,
        )


def _choose_nodes_per_host(deployment: Deployment, hosts: int, wanted: int | None, *, exists: bool) -> None:
    if not exists:
        deployment.per_host = wanted or 1
        if deployment.per_host > 1 and (warning := tolerance_warning(hosts, deployment.per_host)):
            refuse(f"--nodes-per-host needs at least three hosts: {warning}", 2)
    elif wanted not in (None, deployment.per_host):
        refuse(
            f"the cluster in {deployment.path} has --nodes-per-host {deployment.per_host}, which cannot "
            "change; install a new cluster with another --secrets, and move the data with comity import",
            2,
        )


def _check_blank_nodes(plan: Plan, deployment: Deployment, nodes: list[Node], blank: list[Node]) -> None:
    """Refuse to start nodes without data in a cluster that has run before."""
    if (file := deployment.path / UNFINISHED_FILE).exists():
        if not (lost := [each for each in blank if str(each.id) in file.read_text().split()]):
            return
        blank = blank if len(blank) == len(nodes) else lost
    if len(blank) < len(nodes) <= 2 * len(blank):
        refuse(
            f"{len(blank)} of {len(nodes)} nodes have no data, such as {blank[0]}; if volumes are missing, "
            "mount them; otherwise run comity deploy restore, or see comity manual "
            "operating/disaster-recovery"
        )
    if len(blank) < len(nodes):
        refuse(
            f"{blank[0]} has no data, but other nodes have; if it has lost its data, run comity deploy "
            f"rebuild {blank[0].id}; if it is being added, repeat comity deploy add"
        )
    if [each.id for each in nodes] != initial_nodes(deployment.pki):
        refuse(
            f"{deployment.path} belongs to a cluster whose nodes are gone; run comity deploy restore, or "
            "pass another directory as --secrets for a new cluster"
        )
    is_installed = any(deployment.facts(each).node.installed_id for each in blank)
    if is_installed or (deployment.path / LOGINS_FILE).exists() or _has_run(deployment):
        plan.losses.append(
            "the cluster has run before, and will start empty; comity deploy restore brings its data back"
        )


def _check_installed(package: Path, hosts: Mapping[Host, HostFacts]) -> None:
    """Refuse a wheel that no host needs, unless the command is a repeat. The first may have skipped the hosts
    on which the same version was installed by hand.
    """
    release = programs.Release.at(package)
    found = {host: programs.survey(host, release) for host in hosts}
    others = [host for host, each in found.items() if not each.selects(release.program)]
    for host in others:
        is_skipped = found[host].is_by_hand and hosts[host].version == release.version
        if not is_skipped or len(others) == len(hosts):
            refuse(
                f"{host} already has comity {hosts[host].version}, which was not installed from this wheel; "
                f"omit --package, or run comity deploy upgrade {package}"
            )


def _choose_backup_host(
    plan: Plan, deployment: Deployment, nodes: list[Node], target: str, *, is_new: bool
) -> Host | None:
    """Return where to install the backup, or None if it runs on a host that is not known."""
    host = deployment.backup_host(nodes)
    if not is_new and deployment.cluster.statuses() and (progress := backup_progress(deployment.cluster.url)):
        if target != deployment.backup_target() and not backup.is_same_target(target, progress.target):
            refuse(f"a backup to {progress.target} is running; first run comity backup stop")
        if host is None:
            plan.warnings.append("the backup runs on another host; to manage it, pass --backup-host")
            return None
    if host is None and target != deployment.backup_target() and backup.archive_directory(target):
        plan.losses.append(
            f"unless {target} is shared storage, the backup will be lost with {nodes[0].address}, which also "
            "has a node; use a bucket, or choose its host with --backup-host"
        )
    host = host or nodes[0].host
    services.backup_facts(deployment, host, nodes)
    deployment.logins.backup = host.destination
    return host


def _prepare(
    deployment: Deployment, cluster: str, hosts: Mapping[int, NewHost], target: str, *, is_new: bool
) -> None:
    """Create the PKI directory if there are `hosts`, and record the logins."""
    make_directory(deployment.path, 0o700)
    deployment.lock()
    if is_new:
        replace_file(deployment.path / UNFINISHED_FILE, b"")
    deployment.save_logins()
    if hosts:
        names = {node: each.names for node, each in hosts.items()}
        keep = partial(admin_profile.keep_password, deployment)
        try:
            create_directory(deployment.path, cluster or "comity", names, target, keep, deployment.per_host)
        except SettingsError as error:
            refuse(str(error))


def _has_run(deployment: Deployment) -> bool:
    described = deployment.description  # Only one that has been stored lists certificates.
    return bool(described.certificates) and any(each.settings is not None for each in described.members)


def _start(deployment: Deployment, node: Node, is_blank: bool) -> None:
    if is_blank:
        if deployment.facts(node).node.installed_id:
            expectations.allow_new_cluster(node.host, node.service)
    elif deployment.observe_members() and node.place not in [each.place for each in deployment.nodes()]:
        deployment.report(f"  {node} is no longer a member, and stays stopped")
        return
    deployment.install(node, as_is=not _has_run(deployment))
    if (file := deployment.path / UNFINISHED_FILE).exists():
        replace_file(file, file.read_bytes() + b"%d\n" % node.id)


def _verify(deployment: Deployment, plan: Plan) -> None:
    """Test the cluster, and add to the summary what its encryption protects."""
    gateways = [each.id for each in deployment.gateways()]
    deployment.cluster.verify(gateways, lambda: failure_among(deployment.nodes()))
    (deployment.path / UNFINISHED_FILE).unlink(missing_ok=True)
    deployment.save()
    for found in check_master_keys(
        {each.node: each.status for each in deployment.cluster.statuses() if each.status}
    ):
        plan.result += f"\n{found.text}" + (f"\n{found.remedy}" if found.remedy else "")


def _plan_backup(
    plan: Plan, deployment: Deployment, nodes: list[Node], host: Host, target: str, options: bytes | None
) -> None:
    is_running = deployment.exists and any(at.is_active for _, at in observation.backup_services(deployment))
    if deployment.exists and not is_running and target == deployment.backup_target():
        backup_service.check_archive(plan, deployment, host)
    services.remove_other_backups(plan, deployment, host, nodes)
    plan.add(
        f"start the backup to {target} on {host}, and wait for a recovery point",
        partial(backup_service.start, deployment, host, target, options, was_running=is_running),
    )
