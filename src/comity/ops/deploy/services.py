"""The steps that several tasks share: programs, certificates, the backup, and removing a service."""

import time
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path

from comity.ops.deploy import checks, fronts, node_folders, programs
from comity.ops.deploy.deployment import Deployment, Node
from comity.ops.deploy.host import Host, HostFacts
from comity.ops.deploy.plan import Plan, Report, refuse
from comity.ops.deploy.programs import Release
from comity.ops.hosts import backup
from comity.ops.hosts.layout import BACKUP_OPTIONS_FILE, BACKUP_SERVICE, NODE_SERVICE, Service
from comity.server.certificates import NODE

# The secrets go last, because they mark the host as ours until all else is done. A mount point cannot be
# renamed, and a copy might not fit elsewhere, so its contents go to the one folder that a node ignores.
_REMOVE = """name=$1 unit=$2 data=$3 settings=$4 secrets=$5 suffix=$6
if [ -e "$unit" ]; then systemctl disable --quiet --now "$name"; fi
if [ -L "$data" ] || mountpoint -q "$data"; then
    mkdir -p "$data/lost+found/removing"
    find "$data/" -mindepth 1 -maxdepth 1 ! -name lost+found -exec mv -t "$data/lost+found/removing" {} +
    mv -T "$data/lost+found/removing" "$data/lost+found/$name$suffix"
    echo "$data/lost+found/$name$suffix"
elif [ -e "$data" ]; then
    mv -T "$data" "$data$suffix"
    echo "$data$suffix"
fi
unseal=${unit%/*}/unseal-$name.service
if [ -e "$unseal" ]; then systemctl disable --quiet "unseal-$name"; fi
rm -rf "/run/$name-keys"
rm -f "$unit" "$unseal" ${settings:+"$settings.before"}
systemctl daemon-reload
systemctl reset-failed "$name" 2>/dev/null || true
for path in "$settings" "$secrets"; do
    if [ -e "$path" ]; then mv -T "$path" "$path$suffix"; echo "$path$suffix"; fi
done
sync -f /etc /var/lib"""


def remove_service(host: Host, service: Service, report: Report) -> None:
    """Stop a service for good, and move its data, settings and keys aside. A node's etcd front goes too."""
    suffix = time.strftime(".removed-%Y%m%dT%H%M%SZ", time.gmtime())
    settings = BACKUP_OPTIONS_FILE if service == BACKUP_SERVICE else service.settings
    script = f"{fronts.REMOVE}\n{_REMOVE}" if service == NODE_SERVICE else _REMOVE
    moved = host.run(script, service.name, service.unit, service.data, settings, service.secrets, suffix)
    report(f"  kept on {host}: {', '.join(moved.split())}")


def plan_removal(plan: Plan, deployment: Deployment, node: Node) -> None:
    """Plan `remove_service` for a node."""
    plan.add(
        f"stop {node} for good, and move its files aside",
        partial(remove_service, node.host, node.service, deployment.report),
    )


def provide_programs(
    plan: Plan,
    deployment: Deployment,
    hosts: Mapping[Host, HostFacts],
    package: Path | None,
    running: Collection[str] = (),
) -> None:
    """Plan to put `package` on the hosts, or check that they have comity. The version must be the same on
    all, and one of the `running` ones.
    """
    release = Release.at(package) if package else None
    versions = set(running)
    for host, facts in hosts.items():
        if release:
            programs.check(host, programs.survey(host, release), release)
            plan.add(f"put {release} on {host}", partial(programs.install, host, release, deployment.report))
        elif not facts.version:
            refuse(f"{host} has no working comity; pass a wheel as --package, or install it in /opt/comity")
        version = release.version if release else facts.version
        if versions and version not in versions:
            refuse(
                f"{host} would run comity {version}, and other hosts have {' and '.join(sorted(versions))}; "
                "pass a wheel of their version as --package, or first run comity deploy upgrade"
            )
        versions = versions or {version}


def revoke_nodes(deployment: Deployment, nodes: Collection[int]) -> None:
    """Revoke those certificates of the nodes that are still valid."""
    for node in nodes:
        if has_certificate(deployment, node):
            deployment.pki.revoke(f"{NODE} {node}")


def has_certificate(deployment: Deployment, node: int) -> bool:
    """Return whether a node has a certificate that is not revoked."""
    return node_folders.latest_certificate(deployment.pki, node) is not None


def lacks_certificates(deployment: Deployment, node: Node) -> bool:
    """Return whether the node's host lacked its latest certificate, or a revocation."""
    found = deployment.facts(node).node
    revoked = {each.serial for each in deployment.pki.issued if each.revoked}
    if revoked - checks.revoked_in(deployment, found.revocations):
        return True
    latest = node_folders.latest_certificate(deployment.pki, node.id)
    return latest is not None and node_folders.serial_in(found.certificate.encode()) != latest.serial


def deliver_certificates(deployment: Deployment, nodes: Sequence[Node]) -> None:
    """Bring the nodes' certificates and revocation lists up to date. This starts and stops nothing."""
    for node in nodes:
        if lacks_certificates(deployment, node):
            deployment.install(node, start=False)


def backup_facts(deployment: Deployment, host: Host, nodes: Sequence[Node]) -> HostFacts:
    """Check that a host can run the backup, and return its facts."""
    facts = deployment.facts(next((each for each in nodes if str(each.host) == str(host)), host))
    if deployment.backup_target() and not (deployment.path / backup.FOLDER / "backup.key").exists():
        refuse(
            f"{deployment.path} lacks the backup's key; {checks.OUTDATED_ADVICE}; if that is lost, copy "
            f"{BACKUP_SERVICE.secrets}/backup.key from the backup's host to its folder {backup.FOLDER}, and "
            "run comity deploy install"
        )
    checks.check_service(deployment, host, facts, facts.backup, BACKUP_SERVICE)
    return facts


def remove_other_backups(plan: Plan, deployment: Deployment, host: Host, nodes: Sequence[Node]) -> None:
    """Plan to remove the backup from its former host and those of `nodes`, except for `host`. Two cannot
    both run.
    """
    places: dict[Host, Node | Host] = {each.host: each for each in nodes}
    for former in deployment.former_backup_hosts():
        if str(former) in map(str, (host, *places)):
            continue
        if deployment.can_reach(former):
            places[former] = former
        else:
            plan.warnings.append(
                f"the backup's former host {former} cannot be reached; if it comes back, run systemctl "
                f"disable --now {BACKUP_SERVICE.name} there"
            )
    deployment.logins.former_backups = []
    for other, place in places.items():
        found = deployment.facts(place).backup
        if str(other) != str(host) and found.installed_id and deployment.is_ours(found.authority):
            deployment.logins.former_backups.append(other.destination)
            plan.add(
                f"remove the backup's service from {other}, and leave what it has stored",
                partial(_remove_backup, deployment, other),
            )


def _remove_backup(deployment: Deployment, host: Host) -> None:
    deployment.fetch_backup_options(host)
    remove_service(host, BACKUP_SERVICE, deployment.report)
    deployment.logins.former_backups.remove(host.destination)
    deployment.save_logins()
