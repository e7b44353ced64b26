"""The checks before a task changes a host. Each raises `CommandError`."""

from collections.abc import Sequence
from contextlib import ExitStack, suppress

from comity.ops.deploy import node_folders, node_settings, own_settings
from comity.ops.deploy.deployment import Deployment, Node, by_host
from comity.ops.deploy.host import Host, HostFacts, ServiceFacts
from comity.ops.deploy.plan import Plan, refuse
from comity.ops.deploy.remote import probe
from comity.ops.hosts.layout import Service
from comity.ops.hosts.nodes import all_hosts
from comity.ops.rebuild.cluster_state import REBUILD_ID_STEP
from comity.parsing.addresses import join_address
from comity.server.certificates import revoked_serials_in
from comity.server.tls import REVOCATION_LIST_FILE

MIN_FREE_BYTES = 256 << 20
"""The free space that a host needs beyond the data that it will receive."""
MIN_SHARE_BYTES = 512 << 20
"""The memory that a host needs for each of several nodes."""
OUTDATED_ADVICE = "pass its newest copy as --secrets"


def check_host(
    deployment: Deployment, node: Node, *, may_be_blank: bool = False, is_new: bool = False
) -> HostFacts:
    """Check that the host has the node's address, and is this node or one of its rebuilds. Return its facts.

    With `may_be_blank`, a host without any node passes too. Unless the node `is_new`, such a host may have
    its data, as after a reinstallation that kept the disk.
    """
    facts = deployment.facts(node)
    found = facts.node
    if facts.address_error and not found.installed_id:  # Otherwise its settings may have another.
        refuse(f"the host at {node.host.destination} {facts.address_error}; name it by an address of its own")
    check_service(deployment, node.host, facts, found, node.service)
    if not found.installed_id:
        if not may_be_blank:
            refuse(f"{node.address} has no node; if it was reinstalled, run comity deploy rebuild {node.id}")
        is_own = not is_new and found.data_id and (found.data_id - node.id) % REBUILD_ID_STEP == 0
        if found.data_entries and not is_own:
            refuse(f"{node.service.data} on {node.address} is not empty; move its contents aside")
    elif not found.installed_id.isdecimal() or (int(found.installed_id) - node.id) % REBUILD_ID_STEP:
        refuse(f"{node.address} is node {found.installed_id}, not node {node.id}")
    if facts.busy_ports and not found.has_unit:
        refuse(f"port {facts.busy_ports[0]} is in use on {node.address}; stop the program that listens on it")
    per_host = 1 if node.is_gateway else node.instance.per_host
    if per_host > 1 and not found.installed_id and facts.memory_bytes < per_host * MIN_SHARE_BYTES:
        refuse(
            f"{node.address} has {facts.memory_bytes >> 20:,} MiB of memory, and {per_host} nodes need "
            f"{MIN_SHARE_BYTES >> 20} MiB each; use a larger host, or fewer nodes on each"
        )
    return facts


def check_service(
    deployment: Deployment, host: Host, facts: HostFacts, found: ServiceFacts, service: Service
) -> None:
    """Check that the host can run a service, and does not run it for anyone else."""
    if facts.missing:
        refuse(f"{host} lacks {' and '.join(facts.missing)}")
    if found.authority and not deployment.is_ours(found.authority):
        refuse(
            f"{host} has the keys of another cluster in {service.secrets}; pass that cluster's directory "
            "as --secrets, also to uninstall it; if every copy is lost, see Lost secrets in comity manual "
            "reference/deploy"
        )
    if found.has_files and not found.installed_id:
        refuse(f"{service.name} was set up on {host} by hand; manage it by hand, or move its files aside")


def check_stoppable(deployment: Deployment, node: Node) -> None:
    """Check that a node that responds is its host's service. No task could stop it otherwise."""
    if not (
        deployment.facts(node).node.is_active or node.facts().node.is_active
    ):  # It may have just started.
        refuse(f"{node} runs, but not as an installed service; stop it first")


def check_directory(deployment: Deployment, nodes: Sequence[Node]) -> None:
    """Check that the PKI directory knows every node and revocation that the cluster and the hosts of `nodes`
    know. An outdated copy would leave nodes out, or be refused by an installer in the middle of a task.
    """
    named = {each.node for each in deployment.cluster.statuses() if each.status}
    own_list = deployment.path / REVOCATION_LIST_FILE
    revoked = revoked_in(deployment, own_list.read_text() if own_list.exists() else "")
    revoked |= {each.serial for each in deployment.pki.issued if each.revoked}
    for node in filter(deployment.can_reach, nodes):
        if deployment.is_ours((found := deployment.facts(node).node).authority):
            named |= node_settings.member_ids(found.settings)
            if revoked_in(deployment, found.revocations) - revoked:
                refuse(
                    f"{deployment.path} lacks a revocation that {node.address} has; {OUTDATED_ADVICE}; if "
                    f"that is lost, move aside {node.service.secrets}/{REVOCATION_LIST_FILE} on the hosts, "
                    "which readmits the revoked certificates"
                )
    if unknown := named - all_hosts(deployment.pki).keys():
        refuse(
            f"{deployment.path} has no record of node {min(unknown)}; {OUTDATED_ADVICE}; if that is lost, "
            f"run comity certs issue {min(unknown)}=HOST"
        )


def revoked_in(deployment: Deployment, text: str) -> frozenset[str]:
    """Return the serial numbers in the text of a revocation list."""
    with suppress(ValueError):  # As for the installer, a missing or damaged list revokes nothing.
        return revoked_serials_in(text.encode(), deployment.pki.authority.certificate)
    return frozenset()


def check_key_source(plan: Plan, deployment: Deployment, node: Node) -> None:
    """Require consent if a new host would keep its master key in its secrets, unlike the node before it."""
    if deployment.facts(node).node.settings:
        return
    source = str(own_settings.reveal(deployment.pki, deployment.settings_for(node)).get("encryption_key", ""))
    is_elsewhere = source and not source.startswith(f"file:{node.service.secrets}/")
    if is_elsewhere and not node_folders.has_key_source(node.host, source):
        plan.losses.append(
            f"{node} lacks the source of its encryption_key, so its master key will lie on its own disk, in "
            "clear text unless it has a TPM; to avoid that, first give the host that program or file"
        )


def check_space(node: Node, facts: HostFacts, incoming_bytes: int = 0) -> None:
    """Check that the node's disk has room for this much more data."""
    needed = incoming_bytes + MIN_FREE_BYTES
    if facts.node.free_bytes < needed:
        refuse(
            f"{node.service.data} on {node.address} has {facts.node.free_bytes >> 20:,} MiB free, and needs "
            f"{needed >> 20:,} MiB"
        )


def check_network(deployment: Deployment, new: Sequence[Node], running: Sequence[Node] = ()) -> None:
    """Check that the `new` nodes and the `running` ones reach each other's peer ports, and that this machine
    reaches the Redis and admin ports of the `new` ones.
    """
    # The ports of an installed node are left to its service, which may start at any moment.
    blank = [each for each in new if not deployment.facts(each).node.has_unit]
    with ExitStack() as listeners:
        for nodes in by_host(blank):
            ports = [port for each in nodes for port in each.ports]
            listeners.enter_context(nodes[0].host.listening(nodes[0].address, ports))
        own = [(each.address, port) for each in blank for port in (each.ports.redis, each.ports.admin)]
        _require_reached("this machine", own, probe.connect(own))
        for node, *_ in by_host((*new, *running)):
            others = (*blank, *running) if node in new else blank
            if peers := [(each.address, each.ports.peer) for each in others if each != node]:
                _require_reached(node.address, peers, node.host.connect_errors(peers))


def _require_reached(source: str, targets: Sequence[tuple[str, int]], errors: Sequence[str]) -> None:
    for target, error in zip(targets, errors, strict=True):
        if error:
            refuse(f"{source} cannot reach {join_address(*target)}: {error}; open that port in the firewall")
