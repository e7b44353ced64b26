"""How every task treats gateways. Their machines come and go, so none of them holds up a task."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from comity.ops.deploy import node_settings, services
from comity.ops.deploy.deployment import Deployment, Node
from comity.ops.deploy.host import HostError
from comity.ops.deploy.plan import Plan
from comity.ops.errors import CommandError


def install_command(node: Node) -> str:
    """Return the command that brings a gateway back, whatever its host has lost."""
    return f"comity deploy add --gateway {node.host.destination}"


def unmanaged_reason(deployment: Deployment, node: Node) -> str:
    """Return why a task cannot work on a gateway's host, or ""."""
    try:
        found = deployment.facts(node).node
    except HostError as error:
        return str(error)
    if found.installed_id == str(node.id) and deployment.is_ours(found.authority):
        return ""
    return "it was started by hand, or its host was reinstalled"


def updatable(plan: Plan, deployment: Deployment, nodes: Iterable[Node]) -> list[Node]:
    """Return the gateways to which a task can deliver certificates, and warn about the others."""
    found = []
    for node in nodes:
        if reason := unmanaged_reason(deployment, node):
            plan.warnings.append(
                f"{node} is left out: {reason}; to update it, run {install_command(node)}, or give it "
                f"node.crt, node.key and any revoked.crl from {deployment.folder(node)}"
            )
        else:
            found.append(node)
    return found


def try_update(deployment: Deployment, node: Node, update: Callable[[], object]) -> None:
    """Call `update`, and only warn if it fails."""
    try:
        update()
    except CommandError as error:
        deployment.report(f"  warning: {node} is left out: {error}; later run {install_command(node)}")


def plan_updates(plan: Plan, deployment: Deployment, nodes: Iterable[Node], servers: Sequence[Node]) -> None:
    """Plan to give gateways the revocation list, and these servers as their setting `members`."""

    def update(node: Node) -> None:
        services.deliver_certificates(deployment, [node])
        node_settings.update_members(deployment, node, [*servers, node])

    for node in updatable(plan, deployment, nodes):
        plan.add(
            f"update the revocation list and members of {node}, without a restart",
            partial(try_update, deployment, node, partial(update, node)),
        )


def plan_removal(plan: Plan, deployment: Deployment, node: Node) -> None:
    """Plan to remove a gateway's service, or else warn that it stays."""
    if reason := unmanaged_reason(deployment, node):
        plan.warnings.append(f"{node} is left to you: {reason}; stop it, and delete any data and keys")
    else:
        services.plan_removal(plan, deployment, node)


def restart_warning(node: Node) -> str:
    """Return what a plan says before it restarts a running gateway."""
    return f"{node} restarts under its workers, which lose their connections and have no other address"


def after_restore_warning(node: Node) -> str:
    """Return what the plan of a restore says about a gateway of the old cluster."""
    return f"{node} is not part of the restored cluster; afterwards run {install_command(node)}"
