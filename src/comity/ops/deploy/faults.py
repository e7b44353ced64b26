"""Says what is wrong with each server that does not serve, and which step puts it right."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import Enum

from comity.keyspaces.catalogue import DEFAULT
from comity.ops.deploy import observation
from comity.ops.deploy.adoption import UNFINISHED_FILE
from comity.ops.deploy.cluster import is_refused
from comity.ops.deploy.deployment import Deployment, Node
from comity.ops.deploy.plan import StepError
from comity.ops.errors import CommandError
from comity.ops.rebuild.cluster_state import MAX_LAG_ENTRIES, ClusterState


class Fault(Enum):
    """The value is the text for the operator."""

    OFF = (
        "cannot be reached ({login_error}); switch it on, or if it is lost, run comity deploy replace {id} "
        "NEW_HOST --package WHEEL"
    )
    NOT_INSTALLED = "lacks its service; if it was reinstalled, run comity deploy rebuild {id} --package WHEEL"
    EMPTY = "has no data; mount its disk, or if that is lost, run comity deploy rebuild {id}"
    STOPPED = "is not running; see journalctl -u {service} there, and run comity deploy start"
    REFUSED = (
        "is refused by the others, because its data is lost or an old copy; put its current data back, or "
        "run comity deploy rebuild {id}"
    )
    SILENT = (
        "runs, but does not answer; unless it is still starting or a firewall blocks {redis}, run comity "
        "deploy restart --on {id}"
    )
    CUT_OFF = "is cut off from the leader; check its network, and that the nodes reach each other at {peer}"
    BEHIND = "does not serve current data; wait until it has caught up, or see why with comity status"

    def describe(self, deployment: Deployment, node: Node) -> str:
        """Return a sentence that names the node and its host."""
        names = {"id": node.id, "service": node.service.name, "redis": node.redis, "peer": node.peer}
        login_error = deployment.login_error(node) if self is Fault.OFF else ""
        return f"{node} {self.value.format(login_error=login_error, **names)}"


def fault_of_host(deployment: Deployment, node: Node) -> Fault | None:
    """Return what keeps a node's service from being started. This needs no running cluster."""
    if not (found := observation.installed(deployment, node)):
        return Fault.NOT_INSTALLED if deployment.can_reach(node) else Fault.OFF
    return None if found.data_entries else Fault.EMPTY


def fault_of(deployment: Deployment, state: ClusterState, node: Node) -> Fault | None:
    """Return why a member does not serve, or None if it does."""
    seen = state.responding.get(node.id)
    if seen is None or seen.status is None:
        if fault := fault_of_host(deployment, node):
            return fault
        return Fault.SILENT if deployment.facts(node).node.is_active else Fault.STOPPED
    if is_refused(seen):
        return Fault.REFUSED
    if not state.is_healthy(node.id):
        return Fault.CUT_OFF
    lag = (state.leader.group(DEFAULT).applied or 0) - (seen.group(DEFAULT).applied or 0)
    return Fault.BEHIND if lag > MAX_LAG_ENTRIES or (state.leader.is_ready and not seen.is_ready) else None


def faults_in(deployment: Deployment, state: ClusterState | None) -> dict[Node, Fault]:
    """Return the faults of the servers. Without a leader there are none, because the steps need one."""
    if state is None:
        return {}
    members = (each for each in deployment.nodes() if each.id in state.leader.addresses)
    return {each: fault for each in members if (fault := fault_of(deployment, state, each))}


def present_faults(deployment: Deployment) -> list[str]:
    """Describe the faults at this moment. An unfinished installation or restore is expected to lack nodes,
    and other tasks cannot repair them.
    """
    with suppress(CommandError, OSError):
        if isinstance(state := deployment.cluster.current_state(), str):
            return []
        is_forming = (deployment.path / UNFINISHED_FILE).exists() or deployment.description.is_restoring
        return [
            fault.describe(deployment, node)
            for node, fault in faults_in(deployment, state).items()
            if not is_forming or fault in (Fault.CUT_OFF, Fault.BEHIND)
        ]
    return []


@contextmanager
def naming_faults(deployment: Deployment) -> Iterator[None]:
    """Add the `present_faults` to a `CommandError`, because they are its likely cause."""
    try:
        yield
    except CommandError as error:
        faults = present_faults(deployment)
        if isinstance(error, StepError):
            raise StepError(error.cause, error.number, faults) from None
        lines = [str(error), *(each for each in faults if each not in str(error))]
        raise CommandError("\n".join(lines), error.exit_code) from None
