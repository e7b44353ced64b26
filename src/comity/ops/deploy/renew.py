"""`comity deploy renew`: renew certificates, and deliver them and the revocation list to the nodes."""

import socket
import ssl
from functools import partial

from comity.ops.deploy import checks, gateways, services
from comity.ops.deploy.deployment import Deployment, Node, failure_among, numbers_of
from comity.ops.deploy.plan import Plan
from comity.ops.errors import CommandError
from comity.ops.node_status import STATUS_TIMEOUT_S
from comity.server.certificates import NODE
from comity.server.tls import CA_CERTIFICATE_FILE, CERTIFICATE_FILE


def plan_renew(deployment: Deployment, within_days: int) -> Plan:
    """Plan to renew the certificates that expire within this many days. They may have expired already, so
    this needs no working cluster. A host that is down does not hold up the others, and a gateway that
    is left out is only a warning.
    """
    nodes = [each for each in deployment.nodes() if services.has_certificate(deployment, each.id)]
    checks.check_directory(deployment, nodes)
    reachable = [each for each in nodes if deployment.can_reach(each)]
    running = [each for each in reachable if checks.check_host(deployment, each).node.is_active]
    due = deployment.pki.due(within_days)
    plan = Plan(f"every node has its certificate, and none expires within {within_days} days")
    if due:
        subjects = ", ".join(f"{each.kind} {each.name}" for each in due)
        plan.add(f"renew the certificates of {subjects}", partial(deployment.pki.renew, within_days))
        plan.result = "the certificates are renewed, and the nodes use them"
    plan.warnings += [
        f"give user-{each.name}.crt and .key to its clients" for each in due if each.kind != NODE
    ]
    renewed = {each.name for each in due if each.kind == NODE}
    optional = [each for each in deployment.gateways() if services.has_certificate(deployment, each.id)]
    managed = gateways.updatable(plan, deployment, optional)
    if left_out := [each for each in optional if each not in managed]:
        plan.result += f"; this leaves out {numbers_of(left_out)}"
    for node in (*reachable, *managed):
        if str(node.id) in renewed or services.lacks_certificates(deployment, node):
            deliver = partial(_deliver, deployment, node, is_running=node in running)
            plan.add(
                f"deliver the certificate and the revocation list to {node}, without a restart",
                partial(gateways.try_update, deployment, node, deliver) if node.is_gateway else deliver,
            )
    missed = [
        f"{each} was left out: {deployment.login_error(each)}" for each in nodes if each not in reachable
    ]
    plan.warnings += missed
    plan.add("write and read through each node", partial(_verify, deployment, nodes, running, missed))
    return plan


def _deliver(deployment: Deployment, node: Node, *, is_running: bool) -> None:
    deployment.install(node, start=False)
    if is_running:
        deployment.cluster.wait(partial(_old_certificate, deployment, node), lambda: failure_among([node]))


def _old_certificate(deployment: Deployment, node: Node) -> str:
    """Return "" if the node presents the certificate in its folder, and otherwise why not."""
    context = ssl.create_default_context(cafile=deployment.path / CA_CERTIFICATE_FILE)
    context.check_hostname = False
    try:
        with (
            socket.create_connection((node.address, node.ports.redis), STATUS_TIMEOUT_S) as plain,
            context.wrap_socket(plain) as secure,
        ):
            presented = secure.getpeercert(binary_form=True)
    except OSError as error:
        return f"{node} does not present its new certificate: {error}"
    wanted = ssl.PEM_cert_to_DER_cert((deployment.folder(node) / CERTIFICATE_FILE).read_text())
    return "" if presented == wanted else f"{node} still presents its old certificate"


def _verify(deployment: Deployment, nodes: list[Node], running: list[Node], missed: list[str]) -> None:
    if missed:
        raise CommandError("\n".join(missed), 1)
    stopped = [each for each in nodes if each not in running]
    if 2 * len(stopped) >= len(nodes):
        advice = f"start it with systemctl start {stopped[0].service.name}"
        raise CommandError(f"{stopped[0]} is not running; {advice}", 1)
    # This also leaves out the gateways, and a member whose certificate is revoked.
    down = {each.node for each in deployment.cluster.statuses()} - {each.id for each in running}
    deployment.cluster.verify(down | {each.id for each in stopped}, lambda: failure_among(running))
