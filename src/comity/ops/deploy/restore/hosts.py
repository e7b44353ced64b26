"""Chooses and checks the hosts of a restore: those that read the backup, and those of the new cluster."""

import itertools
from collections.abc import Sequence
from dataclasses import replace

from comity.ops.deploy import checks, observation, services
from comity.ops.deploy.deployment import OPTIONS_COPY, Deployment, NewHost, Node, by_host
from comity.ops.deploy.host import Host, HostFacts
from comity.ops.deploy.plan import Plan, refuse
from comity.ops.deploy.programs import Release
from comity.ops.deploy.restore.source import Source, find_source, settings_on
from comity.ops.deploy.target_access import Access
from comity.ops.hosts import backup
from comity.ops.hosts.layout import BACKUP_OPTIONS_FILE
from comity.ops.hosts.nodes import lineage_of, unused_id
from comity.server.certificates import NODE


def old_servers(own: Deployment, draft: Deployment) -> list[Node]:
    """Return the servers that a restore replaces: those of the `draft`, which may have adopted a backup's
    description, and those of the directory's `own` description that still run.
    """
    places = {each.place for each in (*draft.nodes(), *draft.gateways())}
    others = [draft.node_at(each.id, each.address) for each in own.nodes() if each.place not in places]
    running = {each.redis for each in own.cluster.statuses() if each.status} if others else set()
    return [*(each for each in others if each.redis in running), *draft.nodes()]


def choose_nodes(
    deployment: Deployment, hosts: Sequence[NewHost], *, is_practice: bool
) -> dict[Node, list[str]]:
    """Return the new cluster's nodes, each with the names for its certificate.

    A rebuilt node returns to the ID in its settings, because the later one was kept in its data. A node
    `is_gateway` if it has been one so far.
    """
    pki, present = deployment.pki, {each.place: each for each in deployment.nodes()}
    issued = {int(each.name): list(each.hosts) for each in pki.issued if each.kind == NODE}
    named = {each.address: list(each.names) for each in hosts}
    if len(named) < len(hosts):
        refuse("name each host once", 2)
    if not (hosts or is_practice):
        _require_known_roles(deployment)
    default = _able_to_practise(deployment) if is_practice and not hosts else list(present.values())
    named = named or {each.address: [each.address] for each in default}
    chosen: dict[Node, list[str]] = {}
    for (address, names), instance in itertools.product(named.items(), deployment.instances):
        node = deployment.node_at(unused_id([*issued, *(each.id for each in chosen)], instance), address)
        if error := deployment.login_error(node):
            refuse(f"{error}\nif that host is lost, name all hosts of the new cluster as arguments")
        is_installed = deployment.is_ours(deployment.facts(node).node.authority)
        settings = settings_on(deployment, node) if is_installed else {}
        number, old = settings.get("node"), present.get(node.place)
        is_gateway = number in [each.id for each in deployment.gateways()] or (
            settings.get("gateway") and not old
        )
        if is_gateway and not (hosts or is_practice):
            refuse(f"{address} has gateway {number}, so name all hosts of the new cluster as arguments", 2)
        if not isinstance(number, int):
            number = lineage_of(pki, old.id)[0] if old else node.id
        if any(each.id == number for each in chosen):
            refuse(f"two of the hosts are set up as node {number}; leave out one of them", 2)
        node = replace(deployment.node_at(number, address), is_gateway=bool(is_gateway))
        checks.check_host(deployment, node, may_be_blank=True)
        chosen[node] = list(dict.fromkeys([*(issued[old.id] if old else ()), *names]))
    return chosen


def _able_to_practise(deployment: Deployment) -> list[Node]:
    """A practice needs only one host. If none is installed, the checks say what each lacks."""
    nodes = deployment.nodes()
    reachable = list(filter(deployment.can_reach, nodes))
    return [each for each in reachable if observation.installed(deployment, each)] or reachable or nodes


def _require_known_roles(deployment: Deployment) -> None:
    unseen = [each for each in deployment.description.servers if each.is_unconfirmed]
    if unseen and not any(each.status for each in deployment.cluster.statuses()):
        refuse(
            f"node {unseen[0].id} on {unseen[0].address} was added by hand and may be a gateway, so name all "
            "servers of the new cluster as arguments",
            2,
        )


def readers(
    deployment: Deployment, hosts: Sequence[NewHost], release: Release | None, options: str
) -> list[Access]:
    """Return the reachable hosts that may see the backups, beginning with the backup's own."""
    old = deployment.nodes()
    home = deployment.backup_host(old)
    places: dict[str, Node | Host] = {str(home): home} if home else {}
    places |= {str(each.host): each.host for each in hosts}
    places |= {str(each.host): each for each in old if not hosts or str(each.host) in places}
    facts = {_host_of(at): deployment.facts(at) for at in places.values() if deployment.can_reach(at)}
    for host, found in facts.items():
        if not options and (str(host) == str(home) or deployment.is_ours(found.backup.authority)):
            options = host.read(BACKUP_OPTIONS_FILE)
    copy = deployment.path / backup.FOLDER / OPTIONS_COPY
    options = options or (copy.read_text() if copy.exists() else "")
    spare = release.program if release else ""
    return [Access(deployment.path, host, _program(each) or spare, options) for host, each in facts.items()]


def find_backup(
    deployment: Deployment, url: str, options: str, nodes: list[Node], old: list[Node], holder: Host | None
) -> Source:
    """Find a host that can read the backup, and choose the host of the new cluster's backup.

    `holder` is the host with the backup's newest copy, if that is known.
    """
    places: dict[str, Node | Host] = {str(each.host): each for each in (*old, *nodes)}
    known = deployment.backup_host([*nodes, *old])
    home = places.get(str(known), known) if known else None
    if home is not None and not deployment.chosen_backup_host and not deployment.can_reach(home):
        home = None
    candidates: list[Node | Host] = (
        [places.get(str(holder), holder)] if holder else [*([home] if home else []), *nodes]
    )
    programs = {_host_of(each): _program(deployment.facts(each)) for each in candidates}
    source = find_source(deployment, url, options, programs)
    # An old node that is left out gives up the backup too.
    is_kept = isinstance(home, Host) or home in nodes or deployment.chosen_backup_host
    in_cluster = source.host if source.host in [each.host for each in nodes] else nodes[0].host
    deployment.logins.backup = (_host_of(home) if home and is_kept else in_cluster).destination
    return source


def _host_of(place: Node | Host) -> Host:
    return place.host if isinstance(place, Node) else place


def _program(facts: HostFacts) -> str:
    return facts.program if facts.version else ""


def check_hosts(plan: Plan, deployment: Deployment, nodes: Sequence[Node], source: Source) -> None:
    """Check the network, and that the hosts have room. The first node is the one to be restored."""
    services.backup_facts(deployment, Host(deployment.logins.backup), nodes)
    checks.check_network(deployment, nodes)
    old_bytes = max(sum(deployment.facts(each).node.data_bytes for each in own) for own in by_host(nodes))
    for node in nodes:
        facts, is_first = deployment.facts(node), node == nodes[0]
        copy_bytes = source.archive.size_bytes if is_first and source.must_be_copied_to(node) else 0
        checks.check_space(node, facts, copy_bytes)
        checks.check_key_source(plan, deployment, node)
        # The old data includes a log, so this estimate must not prevent a restore.
        if facts.node.free_bytes < (needed := copy_bytes + (old_bytes * 3 // 2 if is_first else old_bytes)):
            free = f"{facts.node.free_bytes >> 20:,} MiB free"
            plan.warnings.append(f"{node.address} has {free}, and may need {needed >> 20:,} MiB")
