"""What a deployment should be, kept apart from the product, and the comparison of the two."""

import json
import time
from dataclasses import dataclass, field

from tests.deployments.machines import BACKUP, FRONT, NODE, certificate_in, own_process, revoked_in

from comity.node.status.verdict import HEALTHY, UNAVAILABLE, judge
from comity.ops.backup_common import archive_at
from comity.ops.hosts.layout import FRONT_SERVICE, NODE_SERVICE
from comity.ops.login import Login
from comity.ops.node_status import NoNodeReachableError, query_members, query_reports
from comity.ops.redis_connection import execute

VERDICT_WITHIN_S = 90


@dataclass
class Gateway:
    id: int
    is_managed: bool = True
    """Whether an installer has set it up, so that tasks keep it up to date."""
    has_own_key: bool = True
    is_running: bool = True
    is_recorded: bool = True
    """Whether the cluster knows its role. Otherwise its absence counts like that of a server."""


@dataclass
class Truth:
    """It follows from the operator's steps. Only the names that a task chooses are read from the hosts."""

    hosts: list[str]
    target: str | None
    """The backup's URL. It is None until that of a restored cluster has been seen."""
    program: str
    gateways: dict[str, Gateway] = field(default_factory=dict)
    is_backup_wanted: bool = True
    etcd_port: int = 0
    keys: set[str] = field(default_factory=set)
    backed_up_keys: set[str] = field(default_factory=set)
    timeouts_s: dict[str, int] = field(default_factory=dict)
    """The setting `stop_timeout_s` of each host on which it was set."""
    ids: dict[str, int] = field(default_factory=dict)
    retired_ids: set[int] = field(default_factory=set)
    revoked: set[int] = field(default_factory=set)
    """The serial numbers of the certificates of nodes that have left."""
    retired_master_keys: set[str] = field(default_factory=set)
    targets: list[str] = field(default_factory=list)
    unseen_targets: set[str] = field(default_factory=set)
    """The targets that no task has seen working, which the description may omit."""
    replaced_targets: list[str] = field(default_factory=list)
    """The last target of each cluster that a restore has replaced."""
    cluster_ids: dict[int, str] = field(default_factory=dict)
    """The ID after each number of restores."""


def url_of(hosts):
    return Login(secure=True).url(",".join(f"{each}:6379" for each in hosts))


def call(hosts, *words):
    with own_process():
        return execute(url_of(hosts), *words)


def verdict_on(hosts):
    """Return the state and the problems that `comity status` shows."""
    try:
        with own_process():
            verdict = judge(query_reports(query_members(url_of(hosts))))
    except NoNodeReachableError as error:
        return UNAVAILABLE, [error]
    return verdict.state, verdict.problems


def check_verdict(truth, *, is_healthy):
    for _ in range(VERDICT_WITHIN_S // 2):
        state, problems = verdict_on(truth.hosts)
        if (state == HEALTHY) == is_healthy:
            return
        time.sleep(2)
    raise AssertionError(f"wrong verdict: {state}, {problems}")


def check_keys(hosts, keys):
    found = set(call(hosts, "KEYS", "key-*"))
    assert found == keys, f"wrong data: missing {sorted(keys - found)}, extra {sorted(found - keys)}"


def check_nodes(truth, machines):
    running = {at for at, each in machines.items() if each.is_active(NODE)}
    wanted = {*truth.hosts, *(at for at, each in truth.gateways.items() if each.is_running)}
    assert running == wanted, f"wrong nodes: {sorted(running)} run, not {sorted(wanted)}"
    for address in truth.hosts:
        machine = machines[address]
        node, secrets = machine.processes[NODE], machine.path(NODE_SERVICE.secrets)
        assert truth.ids.setdefault(address, node.id) == node.id, f"changed ID: {address}"
        assert node.id not in truth.retired_ids, f"reused ID: {node.id}"
        assert machine.started_with[NODE] == truth.program, f"wrong program: {address}"
        assert NODE in machine.enabled, f"not enabled: {address}"
        timeout_s = node.settings.stop_timeout_s
        assert truth.timeouts_s.get(address, timeout_s) == timeout_s, f"lost setting: {address}"
        assert truth.revoked <= revoked_in(secrets), f"lost revocation: {address}"
        serials = {
            certificate_in(machines[each].path(NODE_SERVICE.secrets)).serial_number for each in truth.hosts
        }
        assert not serials & revoked_in(secrets), f"revoked member: according to {address}"
        key = machine.read(node.settings.encryption_key.removeprefix("file:"))
        assert key not in truth.retired_master_keys, f"retired master key: {address}"
    for address in truth.hosts:
        host = machines[address].processes[NODE].host
        voters = set(host.default.core.members.voters)
        assert voters == set(truth.ids.values()), f"wrong voters: {voters}"
        gateways = {each.id for each in truth.gateways.values()}
        assert host.peers.members == voters | gateways, f"wrong members: {host.peers.members}"


def check_gateways(truth, machines):
    for address, gateway in truth.gateways.items():
        if not gateway.is_running:
            continue
        machine = machines[address]
        check_keys([address], truth.keys)
        assert machine.processes[NODE].id == gateway.id, f"changed ID: {address}"
        if gateway.is_managed:
            assert machine.started_with[NODE] == truth.program, f"wrong program: {address}"
            assert truth.revoked <= revoked_in(machine.path(NODE_SERVICE.secrets)), (
                f"lost revocation: {address}"
            )
        if gateway.has_own_key:
            keys = [each.read(f"{NODE_SERVICE.secrets}/master.key") for each in (machine, *machines.values())]
            assert keys[1:].count(keys[0]) == 1, f"shared master key: {address}"


def check_fronts(truth, machines):
    running = {at for at, each in machines.items() if each.is_active(FRONT)}
    assert running == set(truth.hosts if truth.etcd_port else ()), f"wrong fronts: {sorted(running)} run"
    for address in truth.hosts:
        machine, wanted = machines[address], f"{address}:{truth.etcd_port}" if truth.etcd_port else ""
        assert machine.read(f"{NODE_SERVICE.secrets}/expect-etcd") == wanted, f"unwatched front: {address}"
        if wanted:
            assert not machine.front_error(address, truth.etcd_port), f"broken front: {address}"
            assert machine.started_with[FRONT] == truth.program, f"wrong program: the front of {address}"
            for name in ("ca.crt", "node.crt", "node.key", "revoked.crl"):
                own, nodes = (machine.read(f"{at.secrets}/{name}") for at in (FRONT_SERVICE, NODE_SERVICE))
                assert own == nodes, f"outdated {name}: the front of {address}"


def running_backups(machines):
    return [each.processes[BACKUP].target for each in machines.values() if each.is_active(BACKUP)]


def check_backup(truth, machines):
    running = running_backups(machines)
    if truth.target is None and running:
        truth.target = running[0]
    assert running == ([truth.target] if truth.is_backup_wanted else []), f"wrong backup: {running}"
    if truth.target not in truth.targets:
        truth.targets.append(truth.target)


def check_description(truth, secrets, machines):
    """Check the description in the secrets, and its copies on the hosts and in the backup."""
    text = (secrets / "deployment.json").read_text()
    found = json.loads(text)
    servers = [each for each in found["members"] if not each.get("is_gateway")]
    assert {each["address"]: each["id"] for each in servers} == truth.ids, "wrong record: members"
    gateways = {each["address"]: each["id"] for each in found["members"] if each not in servers}
    assert gateways == {at: each.id for at, each in truth.gateways.items()}, "wrong record: gateways"
    for member in servers:
        recorded = member["settings"].get("stop_timeout_s")
        assert recorded == truth.timeouts_s.get(member["address"], recorded), "wrong record: settings"
    backups = found["backups"]
    assert backups[-1]["target"] == truth.target, "wrong record: the backup's target"
    differences = {each["target"] for each in backups} ^ set(truth.targets)
    assert differences <= truth.unseen_targets, f"wrong record: past backups {backups}"
    host = machines[backups[-1]["host"].rpartition("@")[2]]
    assert host.is_active(BACKUP) == truth.is_backup_wanted, "wrong record: the backup's host"
    known = truth.cluster_ids
    assert known.setdefault(len(truth.replaced_targets), found["cluster_id"]) == found["cluster_id"]
    assert len(set(known.values())) == len(known), "wrong record: a restored cluster has kept the ID"
    assert not [each for each in secrets.rglob("*.key") if each.read_text().strip() in text], "exposed key"
    for address in truth.hosts:
        copy = json.loads(machines[address].read(f"{NODE_SERVICE.secrets}/deployment.json"))
        assert copy["description"] == found, f"outdated description: {address}"
    archive = archive_at(truth.target, f"file:{secrets}/backup/backup.key")
    assert json.loads(archive.read_object("description", bytes)) == found, "outdated description: the backup"
