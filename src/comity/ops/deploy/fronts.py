"""The etcd fronts: one on each server's host, beside its first node.

systemd starts, stops and restarts a front with that node, and the node's installer renews its certificate. A
front stores nothing, so a task only has to end with `plan_update`, which supplies whatever a host lacks.
"""

import re
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from comity.ops.deploy import observation, programs
from comity.ops.deploy.deployment import Deployment, Node
from comity.ops.deploy.host import HostError
from comity.ops.deploy.own_settings import derived_key
from comity.ops.deploy.plan import Plan, refuse
from comity.ops.deploy.programs import Release
from comity.ops.errors import CommandError
from comity.ops.etcd_fronts import forget_fronts
from comity.ops.hosts.layout import FRONT_SERVICE, NODE_SERVICE
from comity.ops.hosts.rendering import environment_value, template
from comity.ops.local.data_dir import FRONT_USER
from comity.ops.login import Login
from comity.ops.redis_connection import execute
from comity.parsing.addresses import join_address
from comity.security.passwords import argon2_hash
from comity.server.expectations import EXPECT_FRONT_FILE, front_page
from comity.server.tls import CA_CERTIFICATE_FILE
from comity.store.command_table import TABLE

USER, EXTRA = FRONT_USER, "etcd"
RULES = (
    *("~etcd:*", "+@connection", "-@dangerous"),
    *(f"+{name.decode().lower()}" for name in sorted(TABLE) if TABLE[name].group == "revmap"),
    *("+set", "+del", "+exists", "+hsetex", "+hgetall", "+hdel"),
    *("+comity.identify", "+comity.routes", "+comity.session", "+comity.consistency", "+comity.status"),
    *("+keyspace|list", "+keyspace|info", "+keyspace|create", "+config|get", "+comity.clusterid"),
)
"""A front creates its keyspace, and sets the cluster's ID if a restore has dropped that."""
ENVIRONMENT_FILE = f"{FRONT_SERVICE.secrets}/front.env"
START_TIMEOUT_S = 60.0
_EXPECTATION = f"{NODE_SERVICE.secrets}/{EXPECT_FRONT_FILE}"

PREPARE = f"""systemd-sysusers --inline "u {FRONT_SERVICE.name} - - /"
install -d -g {FRONT_SERVICE.name} -m 750 {FRONT_SERVICE.secrets}"""
ENABLE = f"""chmod 644 {FRONT_SERVICE.unit}
systemctl daemon-reload
systemctl enable --quiet {FRONT_SERVICE.name}
systemctl start {FRONT_SERVICE.name}"""
# Its files are copies, or can be derived again.
REMOVE = f"""if [ -e {FRONT_SERVICE.secrets} ]; then
    rm -f {_EXPECTATION}
    if [ -e {FRONT_SERVICE.unit} ]; then systemctl disable --quiet --now {FRONT_SERVICE.name}; fi
    rm -rf {FRONT_SERVICE.unit} {FRONT_SERVICE.secrets}
    systemctl daemon-reload
fi"""


def port_of(deployment: Deployment) -> int:
    """Return the port of the deployment's fronts, or 0 if it has none."""
    return deployment.description.front_port if deployment.exists else 0


def check_hosts(nodes: Sequence[Node], port: int) -> None:
    """Refuse if something else has the fronts' port on a host of these nodes, as the etcd to be replaced."""
    for node in _first_on_each_host(nodes) if port else ():
        if any(port in each.instance.all_ports for each in nodes):
            refuse(f"the nodes use port {port}; choose another with --etcd-port", 2)
        found = node.host.facts(node.address, FRONT_SERVICE, [port])
        if found.busy_ports and _options(node, port) not in node.host.read(ENVIRONMENT_FILE):
            refuse(
                f"port {port} is in use on {node.address}; stop what listens there, or move the etcd fronts "
                "with comity deploy install --etcd-port PORT"
            )


def plan_update(
    plan: Plan, deployment: Deployment, package: Path | Release | None = None, port: int = 0
) -> None:
    """Plan to run a front beside each server that is ready by then, if the deployment has fronts. A `port`
    turns them on, or moves them.
    """
    release = Release.at(package) if isinstance(package, Path) else package

    def update() -> None:
        if port:
            deployment.description = deployment.description.changed(etcd_port=port)
            deployment.save()
        _update_all(deployment, release, repairs_user=bool(port))

    if wanted := port or port_of(deployment):
        plan.add(f"run an etcd front on port {wanted} of each server, and check that it serves", update)


def plan_removal(plan: Plan, deployment: Deployment, nodes: Sequence[Node]) -> None:
    """Plan to turn the fronts off."""

    def remove() -> None:
        deployment.description = deployment.description.changed(etcd_port=msgspec.UNSET)
        deployment.save()
        for node in _first_on_each_host(nodes):
            node.host.run(REMOVE)
        _forget_others(deployment, [])
        deployment.cluster.execute("ACL", "DELUSER", USER)

    if port_of(deployment):
        plan.losses.append("etcd's clients lose their endpoints; their keys stay in the cluster")
    plan.add(f"remove the etcd fronts and the user {USER}", remove)


def is_serving(deployment: Deployment, node: Node) -> bool:
    """Return whether a front serves beside this node."""
    return bool(port_of(deployment) and _first_on_each_host([node])) and not _error_of(deployment, node)


def _error_of(deployment: Deployment, node: Node) -> str:
    is_standby = any(
        each.status and each.status.writes == "standby" for each in deployment.cluster.statuses()
    )
    return node.host.front_error(node.address, port_of(deployment), front_page(is_standby))


def await_restart(deployment: Deployment, node: Node) -> None:
    """Wait for the front of a restarted node. After a rollback, its program may be older than the fronts."""
    _ensure_extra(deployment, node, None)
    _wait_until_serving(deployment, node)


def _ensure_extra(deployment: Deployment, node: Node, release: Release | None) -> None:
    # The extras of a program behind a wrapper script are unknown.
    if EXTRA not in programs.survey(node.host).contents.extras and not is_serving(deployment, node):
        programs.add_extra(node.host, EXTRA, release)


def _wait_until_serving(deployment: Deployment, node: Node) -> None:
    def pending() -> str:
        error = _error_of(deployment, node)
        return error and f"the etcd front on {node.address} does not serve: {error}"

    watch = partial(node.host.failure_of, FRONT_SERVICE)
    deployment.cluster.wait(pending, watch, deployment.timeout_s or START_TIMEOUT_S)


def _first_on_each_host(nodes: Sequence[Node]) -> list[Node]:
    return [each for each in nodes if each.service == NODE_SERVICE and not each.is_gateway]


def _update_all(deployment: Deployment, release: Release | None, *, repairs_user: bool) -> None:
    """A front that fails does not hold up the others."""
    deployment.forget_facts()
    deployment.observe_members()
    ready = {each.node for each in deployment.cluster.statuses() if each.is_ready}
    nodes, failures = deployment.nodes(), []
    if running := [each for each in nodes if each.id in ready]:
        _ensure_user(deployment, running, repairs=repairs_user)
    for node in _first_on_each_host(nodes):
        if node not in running or not observation.installed(deployment, node):
            deployment.report(f"  warning: {node} is left out; when it is back, run comity deploy start")
            continue
        try:
            _update(deployment, node, release)
        except CommandError as error:
            failures.append(str(error))
    endpoints = [_url(each.address, port_of(deployment)) for each in _first_on_each_host(nodes)]
    _forget_others(deployment, endpoints)
    if failures:
        refuse("\n".join(failures))
    deployment.report(f"  etcd's endpoints: {','.join(endpoints)}")


def _url(host: str, port: int | str) -> str:
    return f"https://{join_address(host, port)}"


def _forget_others(deployment: Deployment, endpoints: Sequence[str]) -> None:
    """The front of a lost host could not leave. A deployed one is named after its host. If this fails,
    `comity status` names the front and the remedy.
    """

    def is_gone(url: str, name: str) -> bool:
        return url not in endpoints and url == _url(name, url.rpartition(":")[2])

    with suppress(CommandError):
        forget_fronts(deployment.cluster.execute, is_gone, wants_none=not endpoints)


def _password(deployment: Deployment) -> str:
    """Every copy of the directory gives the same one, so no task has to store it or to change it."""
    return derived_key(deployment.pki, USER).hex()


def _ensure_user(deployment: Deployment, nodes: Sequence[Node], *, repairs: bool) -> None:
    """A recovery point may be older than the user."""
    password = _password(deployment)
    rules = ["on", argon2_hash(password), *RULES]
    with suppress(CommandError):
        options = (("ssl_ca_certs", str(deployment.path / CA_CERTIFICATE_FILE)),)
        execute(Login(True, USER, password, "", options).url(",".join(at.redis for at in nodes)), "PING")
        rules = [*RULES] if repairs else []
    if rules:
        deployment.cluster.execute("ACL", "SETUSER", USER, *rules)


def _options(node: Node, port: int) -> str:
    """Return the line of `ENVIRONMENT_FILE` whose change needs a restart."""
    options = f"--listen {join_address(node.address, port)} --name {node.address}"
    return f"FRONT_OPTIONS={environment_value(options)}\n"


def _environment(deployment: Deployment, node: Node) -> str:
    addresses = ",".join(each.redis for each in dict.fromkeys((node, *deployment.nodes())))
    variables = {
        "COMITY_URL": Login(True, USER, _password(deployment)).url(addresses),
        "COMITY_CA": f"{FRONT_SERVICE.secrets}/{CA_CERTIFICATE_FILE}",
    }
    lines = "".join(f"{name}={environment_value(value)}\n" for name, value in variables.items())
    return lines + _options(node, port_of(deployment))


def _unit(node: Node) -> str:
    """Return the front's unit, with the node's program. One that was installed by hand may be anywhere."""
    start = re.compile(r"^ExecStart=\S+", re.MULTILINE)
    if (own := start.search(node.host.read(node.service.unit))) is None:
        raise HostError(f"{node.service.unit} on {node.address} names no program; run its installer again")
    return start.sub(lambda _: own[0], template(f"{FRONT_SERVICE.name}.service"))


def _update(deployment: Deployment, node: Node, release: Release | None) -> None:
    host, port = node.host, port_of(deployment)
    found, own = host.facts("", FRONT_SERVICE).node, deployment.facts(node).node
    _ensure_extra(deployment, node, release)
    if (found.certificate, found.revocations) != (own.certificate, own.revocations):
        host.run(PREPARE)
        deployment.install(node, start=False)
    # Stopping first lets a repeat finish an interrupted change of the port.
    if found.has_unit and _options(node, port) not in host.read(ENVIRONMENT_FILE):
        host.systemctl("stop", FRONT_SERVICE)
    for path, text, owner in (
        (ENVIRONMENT_FILE, _environment(deployment, node), "root"),
        (FRONT_SERVICE.unit, _unit(node), "root"),
        (_EXPECTATION, join_address(node.address, port), node.service.name),
    ):
        if host.read(path) != text:
            host.write(path, text.encode(), owner)
    host.run(ENABLE)
    _wait_until_serving(deployment, node)
