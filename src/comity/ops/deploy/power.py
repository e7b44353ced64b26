"""`comity deploy stop` and `start`: the whole cluster around a planned power cut.

Acknowledged writes are durable however the nodes stop. For the backup to have them too, writes must end
before its last recovery point. `CLIENT PAUSE` at each node does that, and unlike a write block it stores
nothing: it needs no absent member, works on a standby, and ends by itself if the task is killed. The services
stay enabled, so the cluster returns with the power, even if the administration machine does not.
"""

import math
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial

import redis
from msgspec.structs import replace

from comity.ops.backup_control import backup_progress, describe_shortfall, node_missing_backup
from comity.ops.deploy import checks, fronts, gateways, observation
from comity.ops.deploy.cluster import ELECTION_TIMEOUT_S
from comity.ops.deploy.deployment import Deployment, Node, failure_among
from comity.ops.deploy.faults import Fault, fault_of_host, faults_in
from comity.ops.deploy.host import Host
from comity.ops.deploy.plan import BlockedError, Plan, refuse
from comity.ops.deploy.rolling import state_if_any
from comity.ops.errors import CommandError
from comity.ops.hosts.layout import BACKUP_SERVICE
from comity.ops.rebuild.cluster_state import ClusterState
from comity.ops.redis_connection import connect, explain_error

PAUSE_S = 120
"""How long a pause outlasts its last renewal. It exceeds the time that systemd gives a service to stop."""
RUNNING_WRITES_S = 5.0
"""The time for the writes that began before the pause, which exceeds the nodes' default request deadline."""
BACKUP_TIMEOUT_S = 60.0
"""How long writes wait for the last recovery point, unless the operator has set a timeout."""
GATEWAY_TIMEOUT_S = 60.0
ABSENCE_TIMEOUT_S = 60.0
"""How long a start waits for a node that is silent or cut off while the others serve."""
_NO_BACKUP_HOST = "the backup's host cannot be reached, or lacks the service"
_NO_QUORUM = (
    "too few nodes run, so the cluster has no quorum, which rebuild and replace need too; if most nodes have "
    "lost their data for good, see comity manual operating/disaster-recovery"
)
_SKIP_ADVICE = "to stop without the last writes in the backup, pass --skip-backup"


def plan_stop(deployment: Deployment, *, skips_backup: bool = False) -> Plan:
    """Plan to complete the backup, and then to stop every service."""
    checks.check_directory(deployment, deployment.nodes())
    cluster, state = deployment.cluster, _state_with_majority(deployment)
    plan = Plan("the cluster is stopped; it starts when its hosts boot, or with comity deploy start")
    responding = {each.node for each in cluster.statuses() if each.status}
    faults = faults_in(deployment, state)
    servers = _stoppable_servers(plan, deployment, state, responding, faults)
    members = [*deployment.nodes(), *deployment.gateways()]
    pause = _WritePause([each for each in members if each.id in responding], faults)
    for node in [each for each in servers if faults.get(each) is Fault.SILENT]:
        plan.add(f"stop {node}, which cannot be paused", partial(_stop, node, pause))
        servers.remove(node)
    backup_hosts = [host for host, _ in observation.backup_services(deployment)]
    if skips_backup:
        plan.warnings.append("the backup may lack the last writes until the cluster runs again")
    elif state is None:
        _check_without_leader(plan, deployment, servers)
    elif backup_progress(cluster.url) is not None:
        _plan_last_recovery_point(plan, deployment, pause, lacks_nodes=bool(faults))
    elif deployment.backup_target():
        plan.warnings.append("no backup is running, so none gets the last writes")
    # A faulty node may have rejected the pause, and could recover. It goes first, unless the quorum needs it.
    for node in [each for each in servers if each in faults and 2 * len(faults) < len(deployment.nodes())]:
        plan.add(f"stop {node}", partial(_stop, node, pause))
        servers.remove(node)
    for host in backup_hosts:
        plan.add(f"stop the backup on {host}", partial(host.systemctl, "stop", BACKUP_SERVICE))
    for node in _managed_gateways(plan, deployment, "stop"):
        plan.warnings.append(f"{node} stops under its workers")
        plan.add(f"stop {node}", partial(_try_gateway, deployment, node, partial(_stop, node, pause)))
    for node in sorted(servers, key=lambda each: state is not None and each.id == state.leader.node):
        plan.add(f"stop {node}", partial(_stop, node, pause))
    if responding:
        plan.losses.append(f"the cluster {deployment.pki.cluster!r} will stop serving its data")
    plan.add("check that no server responds", partial(_require_stopped, deployment))
    return plan


def plan_start(deployment: Deployment) -> Plan:
    """Plan to start every service that has its data, and to test the cluster and its backup.

    The gateways and the backup need only a majority, so they do not wait for the other nodes.
    """
    checks.check_directory(deployment, deployment.nodes())
    plan, start = Plan("the cluster is running"), _Start(deployment)
    plan.warnings += start.problems
    for node in start.servers:
        plan.add(f"start {node}", partial(start.start_server, node))
    plan.add("wait for a majority", start.await_majority)
    for node in _managed_gateways(plan, deployment, "start"):
        if deployment.facts(node).node.data_entries:
            action = partial(_start_gateway, deployment, node)
            plan.add(f"start {node}", partial(_try_gateway, deployment, node, action))
        else:
            plan.warnings.append(f"{node} has no data; run {gateways.install_command(node)}")
    if deployment.backup_target():
        plan.add("start the backup, and wait for a recovery point", start.resume_backup)
    plan.add("test the cluster", start.verify)
    fronts.plan_update(plan, deployment)
    return plan


class _Start:
    """The steps of a start. A node or backup that fails joins the `problems`, and the task goes on."""

    def __init__(self, deployment: Deployment) -> None:
        self._deployment, self._cluster, nodes = deployment, deployment.cluster, deployment.nodes()
        # A node without data could form an empty cluster.
        missed = {each: fault for each in nodes if (fault := fault_of_host(deployment, each))}
        self.servers = [each for each in nodes if each not in missed]
        self.problems = [fault.describe(deployment, node) for node, fault in missed.items()]

    def start_server(self, node: Node) -> None:
        """Start a node's service."""
        try:
            node.host.systemctl("start", node.service)
        except CommandError as error:  # The others may be a majority.
            self._give_up(node, f"{node} has not started: {error}")

    def await_majority(self) -> None:
        """Wait until a majority serves, and end its pause."""
        deployment, count = self._deployment, len(self._deployment.nodes())
        if 2 * len(self.servers) <= count and _state_with_majority(deployment) is None:
            raise BlockedError("\n".join([*self.problems, _NO_QUORUM]))

        def pending() -> str:
            if isinstance(state := self._cluster.current_state(), str):
                return state
            # A node that has outlived a stop is still paused. It accepts this command only once it serves.
            healthy = [each for each in deployment.nodes() if state.is_healthy(each.id)]
            serving = sum(not _send(each, "CLIENT", "UNPAUSE") for each in healthy)
            return "" if 2 * serving > count else f"{serving} of {count} nodes serve"

        def watch() -> str:
            failures = list(filter(None, (failure_among([each]) for each in self.servers)))
            return "\n".join(failures) if 2 * (len(self.servers) - len(failures)) <= count else ""

        self._cluster.wait(pending, watch)

    def resume_backup(self) -> None:
        """Start the backup, unless the operator has ended it."""
        deployment, url = self._deployment, self._cluster.url
        if backup_progress(url) is None and not node_missing_backup(url):
            deployment.report(
                "  comity backup stop has ended the backup; to start it, run comity deploy install"
            )
        elif host := _backup_host(deployment):
            try:
                _run_backup(deployment, host)
            except CommandError as error:
                self.problems.append(f"the backup on {host} does not work: {error}")
        else:
            home = str(deployment.backup_host(nodes := deployment.nodes()))
            step = (
                "it returns once that host is started, rebuilt or replaced"
                if home in [str(each.host) for each in nodes]
                else f"switch on {home}, or move the backup with comity deploy install --backup-host HOST"
            )
            self.problems.append(f"{_NO_BACKUP_HOST}, so the backup is left out; {step}")

    def verify(self) -> None:
        """Test every node that comes to serve, and report what was left out."""
        deployment, cluster = self._deployment, self._cluster
        deployment.forget_facts()
        patience_s = min(ABSENCE_TIMEOUT_S, (deployment.timeout_s or math.inf) / 2)
        deadline_s = time.monotonic() + patience_s

        def pending() -> str:
            is_late = time.monotonic() >= deadline_s
            if not isinstance(state := cluster.current_state(), str):
                for node, fault in faults_in(deployment, state).items():
                    is_hopeless = fault is Fault.REFUSED or (is_late and fault is not Fault.BEHIND)
                    if is_hopeless and node in self.servers:
                        self._give_up(node, fault.describe(deployment, node))
            return cluster.unsettled(self._excused)

        try:
            cluster.wait(pending, lambda: failure_among(self.servers))
            _end_pauses(deployment)
            cluster.verify(self._excused, lambda: failure_among(self.servers))
        except CommandError as error:
            refuse("\n".join([*self.problems, str(error)]))
        if self.problems:
            raise BlockedError("\n".join([*self.problems, "the cluster serves"]))

    @property
    def _excused(self) -> set[int]:
        members = (*self._deployment.nodes(), *self._deployment.gateways())
        return {each.id for each in members if each not in self.servers}

    def _give_up(self, node: Node, reason: str) -> None:
        self.servers.remove(node)
        self.problems.append(reason)


class _WritePause:
    """Keeps writes waiting at some nodes. Each node needs it, because a follower writes to the log too."""

    def __init__(self, nodes: Sequence[Node], faulty: Collection[Node]) -> None:
        """The `faulty` nodes may reject the pause, as they do writes, until they recover."""
        self._nodes, self._faulty, self._paused = nodes, faulty, list[Node]()
        self._rejecting = set[Node]()
        self.has_gap = False
        """Whether a node has recovered since `begin`, and so may have taken writes before it was paused."""

    def begin(self) -> None:
        """Pause the writes, and let those end that have begun."""
        self._paused = [*self._nodes]
        self.renew()
        self.has_gap = False
        time.sleep(RUNNING_WRITES_S)

    def renew(self) -> str:
        """Extend the pause, or raise `CommandError`. It returns "", so that it can `watch` a wait."""
        errors = {node: _send(node, "CLIENT", "PAUSE", str(1000 * PAUSE_S), "WRITE") for node in self._paused}
        for node, error in errors.items():
            if error and node in self._faulty:
                self._rejecting.add(node)
            elif error:
                refuse(f"cannot pause the writes at {node}: {error}")
            elif node in self._rejecting:
                self._rejecting.remove(node)
                self.has_gap = True
        return ""

    def forget(self, node: Node) -> None:
        """Leave out a node that stops."""
        self._paused = [each for each in self._paused if each != node]

    def end(self) -> None:
        """Let the nodes that still run serve writes."""
        for node in self._paused:
            _send(node, "CLIENT", "UNPAUSE")


def _send(node: Node, *words: str) -> str:
    """Send a command that covers only one node, and return its error or ""."""
    try:
        with connect(node.redis) as client:
            client.execute_command("COMITY.SCOPE", "NODE")
            client.execute_command(*words)
    except (redis.RedisError, OSError) as error:
        return explain_error(error)
    return ""


def _end_pauses(deployment: Deployment) -> None:
    """End the pause at nodes that have outlived a stop. Without a quorum, they had to refuse that."""
    cluster, members = deployment.cluster, [*deployment.nodes(), *deployment.gateways()]

    def pending() -> str:
        ready = {each.node for each in cluster.statuses() if each.is_ready}
        return "; ".join(filter(None, (_send(at, "CLIENT", "UNPAUSE") for at in members if at.id in ready)))

    try:
        cluster.wait(pending, timeout_s=ELECTION_TIMEOUT_S)
    except CommandError as error:
        deployment.report(f"  warning: a node may hold writes for up to {PAUSE_S} s: {error}")


def _state_with_majority(deployment: Deployment) -> ClusterState | None:
    """A leader that has just lost its majority still calls itself the leader."""
    state, nodes = state_if_any(deployment), deployment.nodes()
    return state if state and 2 * sum(state.is_healthy(each.id) for each in nodes) > len(nodes) else None


def _stoppable_servers(
    plan: Plan,
    deployment: Deployment,
    state: ClusterState | None,
    responding: set[int],
    faults: Mapping[Node, Fault],
) -> list[Node]:
    """Refuse if a server runs and cannot be stopped. One that seems to be off is left out."""
    found = []
    for node in deployment.nodes():
        is_linked = state is not None and state.leader.is_linked_to(node.id)
        is_running = node.id in responding or is_linked
        if observation.installed(deployment, node):
            if is_running:
                checks.check_stoppable(deployment, node)
            found.append(node)
        elif is_running:
            reason = deployment.login_error(node) or "its host lacks the service"
            refuse(f"{node} is running, but {reason}; stop it first")
        if fault := faults.get(node) or fault_of_host(deployment, node):
            plan.warnings.append(fault.describe(deployment, node))
    return found


def _check_without_leader(plan: Plan, deployment: Deployment, servers: Sequence[Node]) -> None:
    if not deployment.backup_target():
        return
    if 2 * sum(deployment.facts(each).node.is_active for each in servers) > len(deployment.nodes()):
        refuse(f"most nodes run, but this machine finds no leader; see comity status; {_SKIP_ADVICE}")
    plan.warnings.append(
        "most nodes are down already, so the backup cannot be checked; it has the last writes if an earlier "
        "comity deploy stop has stopped them"
    )


def _plan_last_recovery_point(
    plan: Plan, deployment: Deployment, pause: _WritePause, *, lacks_nodes: bool
) -> None:
    """If the cluster `lacks_nodes`, writes that only they have are out of reach, however long this waits."""
    cluster = deployment.cluster

    def complete() -> None:
        deployment.cleanup.callback(pause.end)
        try:
            while True:
                pause.begin()
                cluster.wait_for_recovery_point(pause.renew, cluster.timeout_s or BACKUP_TIMEOUT_S)
                pause.renew()
                if not pause.has_gap:
                    break
            if (progress := backup_progress(cluster.url)) is None:
                refuse("the backup has ended")
            if progress.warning and lacks_nodes:
                deployment.report(f"  warning: in the backup, {progress.warning}")
                progress = replace(progress, warning="")
            if shortfall := describe_shortfall(progress, is_complete=True):
                refuse(shortfall)
        except CommandError as error:
            raise BlockedError(f"{error}\nthe cluster keeps running; {_SKIP_ADVICE}") from None

    def catch_up() -> None:
        try:
            _run_backup(deployment, _backup_host(deployment))
        except CommandError as error:
            raise BlockedError(f"{error}\nthe cluster keeps running; {_SKIP_ADVICE}") from None

    if deployment.description.backup and _backup_host(deployment) is None:
        plan.warnings.append(f"{_NO_BACKUP_HOST}; if the backup is down, pass --skip-backup")
    plan.add("let the backup catch up", catch_up)
    plan.add("pause the writes, and let the backup store the last ones", complete)


def _backup_host(deployment: Deployment) -> Host | None:
    """Return the described host of the backup, if it is reachable and has the service."""
    present = deployment.description.backup
    wanted = str(deployment.host_of(present.host)) if present and present.host else ""
    return next((host for host, _ in observation.backup_services(deployment) if str(host) == wanted), None)


def _run_backup(deployment: Deployment, host: Host | None) -> None:
    """Wait for a recovery point. Without a `host`, the backup may run by other means, or not at all."""
    if host is None:
        deployment.cluster.wait_for_recovery_point(timeout_s=deployment.timeout_s or BACKUP_TIMEOUT_S)
    else:
        host.systemctl("start", BACKUP_SERVICE)
        deployment.cluster.wait_for_recovery_point(lambda: host.failure_of(BACKUP_SERVICE))


def _managed_gateways(plan: Plan, deployment: Deployment, action: str) -> list[Node]:
    found = []
    for node in deployment.gateways():
        if reason := gateways.unmanaged_reason(deployment, node):
            plan.warnings.append(f"{node} is left to you: {reason}; {action} it yourself")
        else:
            found.append(node)
    return found


def _try_gateway(deployment: Deployment, node: Node, action: Callable[[], None]) -> None:
    try:
        action()
    except CommandError as error:
        deployment.report(f"  warning: {node} is left to you: {error}")


def _start_gateway(deployment: Deployment, node: Node) -> None:
    def pending() -> str:
        ready = (each.node for each in deployment.cluster.statuses() if each.is_ready)
        return "" if node.id in ready else f"{node} is not ready"

    node.host.systemctl("start", node.service)
    deployment.cluster.wait(pending, lambda: failure_among([node]), deployment.timeout_s or GATEWAY_TIMEOUT_S)


def _stop(node: Node, pause: _WritePause) -> None:
    with suppress(CommandError):  # A node that has failed meanwhile takes no writes either.
        pause.renew()
    node.host.systemctl("stop", node.service)
    pause.forget(node)


def _require_stopped(deployment: Deployment) -> None:
    servers = {each.id: each for each in deployment.nodes()}
    for each in deployment.cluster.statuses():
        if each.status and each.node in servers:
            refuse(f"{servers[each.node]} runs again; its host may have booted")
