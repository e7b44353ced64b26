"""`comity deploy upgrade` and `rollback`: restart the services with another program, one node at a time."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

from comity.formats.versions import FLOOR
from comity.observe.status import Status, upgrade_of
from comity.ops.backup_control import backup_progress
from comity.ops.deploy import fronts, offline_upgrade, programs, startup
from comity.ops.deploy.checks import check_space
from comity.ops.deploy.deployment import Deployment, Node
from comity.ops.deploy.host import Host
from comity.ops.deploy.plan import BlockedError, Plan, refuse
from comity.ops.deploy.programs import Programs, Release
from comity.ops.deploy.rolling import Change, Rollout, state_if_any
from comity.ops.hosts.layout import BACKUP_SERVICE
from comity.ops.node_status import NodeStatus

ROLLBACK_ADVICE = "to return to the previous release, run comity deploy rollback"
ROLLBACK_MARGIN_S = 6 * 3600
"""With less running time left, a rollback first postpones the finalization. Otherwise it does not depend on a
command that the faulty release would have to execute.
"""


@dataclass
class _Survey:
    """The cluster and its hosts before the task."""

    deployment: Deployment
    rollout: Rollout
    backup: Host | None
    is_backup_wanted: bool
    """Whether the backup should run. One that was stopped on purpose stays stopped."""
    programs: dict[Host, Programs]
    is_offline: bool = False
    """Whether all nodes must stop. Their statuses are then not read."""

    def reported(self, figure: Callable[[Status], int]) -> dict[int, int]:
        """Return a number from the status of each node that responds."""
        return {node: figure(each.status) for node, each in self.rollout.statuses.items() if each.status}

    @property
    def format(self) -> int:
        """The format that the cluster writes, or 0 if no node responds."""
        return max(self.reported(_written_format).values(), default=0)

    def version_on(self, host: Host) -> str:
        """Return the version of a host's selected program."""
        where = next((each for each in self.rollout.nodes if each.host == host), host)
        return self.programs[host].contents.version or self.deployment.facts(where).version


def plan_upgrade(deployment: Deployment, release: Release | None, *, finalize: bool) -> Plan:
    """Install a release everywhere, finalize the upgrade, or both."""
    if release is not None and offline_upgrade.is_needed(deployment, release):
        return _plan_offline_upgrade(deployment, release, finalize=finalize)
    plan = Plan("")
    # The installed release may be what keeps all nodes down, as after a rollback that came too late.
    is_down = not finalize and not any(each.status for each in deployment.cluster.statuses())
    state = None if is_down else deployment.cluster.state()
    found = _survey(plan, Rollout.of(deployment, plan, state), release)
    found.rollout.require_no_rebuild()
    if release is not None:
        _add_preparation(plan, found, release)
        if _newer_versions(found, release):
            _add_postponement(plan, found)
        _add_restarts(plan, found, dict.fromkeys(found.programs, release.program), release.version)
    is_changing = bool(plan.steps)
    _add_verification(plan, found)
    if finalize and (is_changing or found.format < max(found.reported(_newest_format).values())):
        if any(found.reported(_is_held).values()):
            refuse("the upgrade is on hold; to finalize it, first run comity upgrade resume")
        _check_left_out(found, release)
        if not is_changing:
            _check_uniform(found)
        if not (release and found.backup):
            _check_backup_release(deployment, release)
        plan.losses.append("finalizing cannot be undone: no older release can run this cluster afterwards")
        plan.add("finalize the upgrade", partial(_finalize, deployment))
    _add_result(plan, deployment)
    return plan


def _plan_offline_upgrade(deployment: Deployment, release: Release, *, finalize: bool) -> Plan:
    plan = Plan("")
    found = _survey(plan, offline_upgrade.rollout_of(deployment, plan), release)
    found.is_offline = True
    _add_preparation(plan, found, release)
    switched = [each for each in found.rollout.nodes if found.programs[each.host].selects(release.program)]
    offline_upgrade.add_steps(plan, found.rollout, release, switched)
    if found.backup is not None:
        _add_backup_restart(plan, found, found.backup, release.program, release.version)
    _add_verification(plan, found)
    if finalize:
        plan.add("finalize the upgrade", partial(_finalize, deployment))
    _add_result(plan, deployment)
    return plan


def _add_result(plan: Plan, deployment: Deployment) -> None:
    def conclude() -> None:
        plan.result = _upgrade_result(deployment.cluster.statuses())

    plan.add("read the nodes' versions", conclude)


def plan_rollback(deployment: Deployment) -> Plan:
    """Return every host to the program that it had before the last upgrade."""
    plan = Plan("")
    found = _survey(plan, Rollout.of(deployment, plan, state_if_any(deployment)), None)
    previous = {host: each.previous for host, each in found.programs.items() if each.previous}
    versions = {
        previous[host].version if host in previous else found.version_on(host) for host in found.programs
    }
    otherwise = "to install a release of your choice, run comity deploy upgrade WHEEL"
    if not previous:
        refuse(f"comity deploy has not upgraded these hosts, so it knows no previous release; {otherwise}")
    for each in previous.values():
        if each.format < FLOOR:
            refuse(
                f"the previous release, comity {each.version}, is too old for this command to return to; "
                f"nothing was changed; see {offline_upgrade.PROCEDURE}"
            )
        if each.format < found.format:
            refuse(
                f"the upgrade is finalized: the cluster has format {found.format}, and comity {each.version} "
                f"reads only up to {each.format}"
            )
    if len(versions) > 1:
        refuse(f"the hosts would return to different releases ({', '.join(sorted(versions))}); {otherwise}")
    for host, each in previous.items():
        programs.check_runnable(host, each.program)
        _check_settings(found, host, each.program, each.version)
    version = versions.pop()
    wanted = {host: each.selected for host, each in found.programs.items()}
    wanted |= {host: each.program for host, each in previous.items()}
    _add_postponement(plan, found)
    _add_restarts(plan, found, wanted, version, advice="")
    _add_verification(plan, found)
    plan.result = f"every node runs comity {version}"
    return plan


def _add_postponement(plan: Plan, found: _Survey) -> None:
    """Keep the upgrade from finalizing itself before the first node has returned to an older release."""
    cluster = found.deployment.cluster

    def postpone() -> None:
        running = [each.status for each in cluster.statuses() if each.status]
        upgrades = [each.upgrade for each in running if each.upgrade and not each.quorum_lost]
        is_near = any(each.left_s < ROLLBACK_MARGIN_S and not each.is_held for each in upgrades)
        if is_near and all(each.can_finalize for each in running):  # An older node stops the count itself.
            cluster.execute("COMITY.FINALIZE", "POSTPONE")
        if max(map(_written_format, running), default=0) > found.format > 0:
            raise BlockedError("the upgrade has been finalized meanwhile, so no node was rolled back")

    if any(each.status and each.status.upgrade for each in found.rollout.statuses.values()):
        plan.add("keep the upgrade from finalizing itself", postpone)


def _survey(plan: Plan, rollout: Rollout, release: Release | None) -> _Survey:
    deployment, state, nodes = rollout.deployment, rollout.state, rollout.nodes
    if release is not None:
        for node in nodes:
            check_space(node, deployment.facts(node))
    backup = deployment.backup_host(nodes)
    backup = next((each.host for each in nodes if str(each.host) == str(backup)), backup)
    if backup is None and deployment.backup_target():
        plan.warnings.append("no node's host has the backup; to include it, pass --backup-host")
    hosts = dict.fromkeys([*(each.host for each in nodes), *([backup] if backup else [])])
    found = {host: programs.survey(host, release) for host in hosts}
    for host, each in found.items():
        programs.check(host, each, release)
        facts = deployment.facts(next((node for node in nodes if node.host == host), host))
        if host == backup and not deployment.is_ours(facts.backup.authority):
            refuse(f"{host} does not have this cluster's backup; name its host with --backup-host")
        if any(own and not deployment.is_ours(own) for own in (facts.node.authority, facts.backup.authority)):
            plan.losses.append(f"{host} also serves another cluster, whose next start gets this program")
    is_backup_wanted = backup is not None and (
        found[backup].is_running(BACKUP_SERVICE)
        or (state is not None and backup_progress(deployment.cluster.url) is not None)
    )
    return _Survey(deployment, rollout, backup, is_backup_wanted, found)


def _add_preparation(plan: Plan, found: _Survey, release: Release) -> None:
    """Add the steps that change no service: install the release everywhere, and record the way back."""
    behind = [host for host, each in found.programs.items() if not each.selects(release.program)]
    versions = {host: found.version_on(host) for host in found.programs}
    if newer := _newer_versions(found, release):
        plan.losses.append(f"{release} is older than the installed release, {newer[-1]}")
    for host in behind:
        text = f"install {release} on {host} beside {versions[host] or 'its program'}, and check that it runs"
        plan.add(text, partial(_put, found, host, release))
    # While the hosts are mixed, the way back leads to the release that they last had in common.
    is_mixed = len(set(versions.values())) > 1
    changing = [host for host in behind if found.programs[host].selected != release.program]
    if recorded := [host for host in changing if not (is_mixed and found.programs[host].previous)]:

        def remember() -> None:
            for host in recorded:
                reported = min(found.reported(_newest_format).values(), default=0)
                newest = found.programs[host].contents.format or reported
                programs.remember(host, versions[host] or "unknown", newest)

        plan.add("record the present programs for a rollback", remember)


def _newer_versions(found: _Survey, release: Release) -> list[str]:
    """Return the installed versions that are newer than `release`."""
    versions = {found.version_on(host) for host in found.programs}
    return sorted(each for each in versions if _numbers(each) > _numbers(release.version))


def _put(found: _Survey, host: Host, release: Release) -> None:
    contents = programs.put(host, release, found.programs[host].contents, found.deployment.report)
    if contents.format < found.format:
        refuse(
            f"the cluster has format {found.format}, and {release} reads only up to {contents.format}; "
            "no service was changed; use a newer release"
        )
    if contents.format < FLOOR or contents.floor > (found.format or contents.floor):
        refuse(
            f"this command cannot bring the cluster to {release}; no service was changed; install that "
            "release on this machine, and repeat the command with it"
        )
    _check_settings(found, host, release.program, release.version)


def _check_settings(found: _Survey, host: Host, program: str, version: str) -> None:
    """Refuse to stop a node for a release that rejects its settings."""
    for node in found.rollout.nodes:
        if node.host != host or (node in found.rollout.down and not found.is_offline):
            continue
        if error := startup.settings_error(node, found.deployment.facts(node).node.settings, program):
            refuse(f"comity {version} would not start {node}: {error}; first run comity deploy configure")


def _numbers(version: str) -> list[int]:
    return [int(each) for each in re.findall(r"\d+", version)[:3]]


def _add_restarts(
    plan: Plan, found: _Survey, wanted: Mapping[Host, str], version: str, advice: str = ROLLBACK_ADVICE
) -> None:
    """Restart the services that do not run the `wanted` programs, with the backup last."""
    deployment, nodes = found.deployment, found.rollout.nodes
    pending = [each for each in nodes if not found.programs[each.host].runs(each.service, wanted[each.host])]

    def switch(node: Node) -> None:
        programs.switch(node.host, wanted[node.host], deployment.report)

    def confirm(node: Node) -> None:
        seen = {each.node: each.status.version for each in deployment.cluster.statuses() if each.status}
        if (running := seen.get(node.id)) != version:
            refuse(f"it runs version {running}; see systemctl cat {node.service.name}")

    change = Change(f" with comity {version}", switch, confirm, lambda _: advice)
    found.rollout.add_restarts(plan, pending, change)
    if found.backup is not None:
        _add_backup_restart(plan, found, found.backup, wanted[found.backup], version)


def _add_backup_restart(plan: Plan, found: _Survey, host: Host, program: str, version: str) -> None:
    def restart() -> None:
        programs.switch(host, program, found.deployment.report)
        if found.is_backup_wanted:
            host.systemctl("restart", BACKUP_SERVICE)

    if found.is_backup_wanted and not found.programs[host].runs(BACKUP_SERVICE, program):
        plan.add(f"restart the backup on {host} with comity {version}", restart)
    elif not found.programs[host].selects(program):
        plan.add(f"select comity {version} for the stopped backup on {host}", restart)


def _add_verification(plan: Plan, found: _Survey) -> None:
    cluster, backup = found.deployment.cluster, found.backup
    plan.add("test the cluster", found.rollout.verify)
    if backup is not None and found.is_backup_wanted:
        plan.add(
            "wait for a recovery point",
            lambda: cluster.wait_for_recovery_point(lambda: backup.failure_of(BACKUP_SERVICE)),
        )
    fronts.plan_update(plan, found.deployment)


def _check_left_out(found: _Survey, release: Release | None) -> None:
    """Refuse to finalize while a member that this task does not upgrade may lack the new format."""
    for node in found.deployment.members():
        if release and node in found.rollout.nodes:
            continue
        seen = found.rollout.statuses.get(node.id)
        version = seen.status.version if seen and seen.status else ""
        if not version or (release and version != release.version):
            refuse(
                f"finalizing needs every member, and {node} "
                f"{f'runs comity {version}' if version else 'does not respond'}; start and upgrade it, or "
                f"run comity deploy remove {node.id}; until then, omit --finalize"
            )


def _check_uniform(found: _Survey) -> None:
    """Refuse to finalize while a service has, or would start with, another release than the others."""
    advice = "first run comity deploy upgrade WHEEL"
    versions = {found.version_on(host) for host in found.programs}
    versions |= {each.status.version for each in found.rollout.statuses.values() if each.status}
    if len(versions) > 1:
        refuse(f"the cluster has the releases {', '.join(sorted(versions))}; {advice}")
    if found.backup is not None and found.is_backup_wanted:
        there = found.programs[found.backup]
        if not there.runs(BACKUP_SERVICE, there.selected):
            refuse(f"the backup on {found.backup} does not run the new release; {advice}")


def _check_backup_release(deployment: Deployment, release: Release | None = None) -> None:
    """Refuse if the backup is older than the nodes, or than the `release` that they are about to get."""
    if (progress := backup_progress(deployment.cluster.url)) is None:
        return
    if progress.is_outdated or (release and _numbers(progress.version) < _numbers(release.version)):
        refuse(
            f"the backup process {progress.process} runs an older release; upgrade it yourself, or run "
            "comity deploy upgrade WHEEL --backup-host HOST"
        )


def _finalize(deployment: Deployment) -> None:
    cluster = deployment.cluster
    if behind := _not_finalized(cluster.statuses(), _newest_format):
        refuse(f"{behind}; upgrade and start every member, gateways included")
    _check_backup_release(deployment)
    if _not_finalized(cluster.statuses(), _written_format):
        cluster.execute("COMITY.FINALIZE")
    cluster.wait(lambda: _not_finalized(cluster.statuses(), _written_format))
    cluster.verify()


def _written_format(status: Status) -> int:
    return status.format


def _newest_format(status: Status) -> int:
    return status.newest_format


def _is_held(status: Status) -> bool:
    return status.upgrade is not None and status.upgrade.is_held


def _not_finalized(seen: list[NodeStatus], figure: Callable[[Status], int]) -> str:
    """Name a node whose `figure` is less than the newest format, or return ""."""
    newest = max((_newest_format(each.status) for each in seen if each.status), default=0)
    for each in seen:
        if each.status is None:
            return f"node {each.node} does not respond"
        if figure(each.status) < newest:
            return f"node {each.node} does not have format {newest}"
    return "" if seen else "no node responds"


def _upgrade_result(seen: list[NodeStatus]) -> str:
    statuses = [each.status for each in seen if each.status]
    versions = " and ".join(sorted({each.version for each in statuses}))
    if any(each.can_finalize for each in statuses):
        lines = [f"the nodes run comity {versions}, and comity deploy rollback is still possible"]
        if upgrade := upgrade_of(statuses):
            lines.append(f"finalizing the upgrade ends that, and enables its fixes; {upgrade.describe()}")
        if upgrade and upgrade.is_held:
            return "\n".join(lines)
        if upgrade:
            lines.append("to keep the rollback possible, run comity upgrade hold")
        return "\n".join([*lines, "to finalize it now, run comity deploy upgrade --finalize"])
    return f"the nodes run comity {versions}, and the cluster has their newest format"
