"""`comity deploy restore`: replace the whole cluster with one that is restored from its backup.

One node is built from the backup while the old cluster still runs. Only then does the task stop the services
and move their data aside. The other nodes join the first one.

The hosts cannot tell an interrupted restore from a cluster that needs one, so this task keeps a `Record`. No
restored node starts before the record says `SWAPPED`, and no step moves data afterwards.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import msgspec

from comity.backup.errors import BackupError, format_time
from comity.backup.lineage import STAMP_FORMAT, root_of
from comity.backup.targets import local_path_of
from comity.formats.keyspace_names import label_of
from comity.keyspaces.catalogue import DEFAULT
from comity.node.runtime.backup_messages import CLUSTER_ID_SETTING
from comity.ops.backup_common import parse_time_ms
from comity.ops.backup_control import backup_progress
from comity.ops.deploy import (
    admin_profile,
    agent,
    backup_environment,
    checks,
    membership,
    node_settings,
    observation,
    programs,
    records,
    services,
    target_check,
    target_copy,
)
from comity.ops.deploy.deployment import (
    OPTIONS_COPY,
    Deployment,
    NewHost,
    Node,
    by_host,
    describe,
    failure_among,
)
from comity.ops.deploy.host import Host
from comity.ops.deploy.node_folders import NEXT_KEY_FILE
from comity.ops.deploy.plan import Plan, refuse
from comity.ops.deploy.programs import Release
from comity.ops.deploy.restore_choice import Backups, NoProgramError, addresses_in, time_and_age
from comity.ops.deploy.restore_hosts import check_hosts, choose_nodes, find_backup, readers
from comity.ops.deploy.restore_source import (
    Restored,
    Source,
    build_node,
    choose_time_ms,
    next_target,
)
from comity.ops.deploy.restore_survey import Survey, past_targets, plan_reader, survey_backups
from comity.ops.deploy.target_access import Access
from comity.ops.errors import CommandError
from comity.ops.hosts import backup
from comity.ops.hosts.layout import BACKUP_OPTIONS_FILE, BACKUP_SERVICE, Service
from comity.ops.hosts.nodes import address_of, all_hosts, write_node_folder
from comity.ops.keyspace_status import KeyspaceStatus, keyspace_statuses
from comity.ops.login import Login
from comity.ops.node_status import keyspaces_by_database, leader_among
from comity.ops.profile import has_profile
from comity.ops.redis_connection import execute
from comity.server.tls import CA_CERTIFICATE_FILE
from comity.system.files import replace_file

RECORD_FILE = "restore.json"
BUILT, SWAPPED, FINISHED = "built", "swapped", "finished"
AGAIN_ADVICE = "to restore once more, pass --again"
REPEAT_WITHIN_S = 3600
"""After this long, the same command may be meant for a new disaster rather than for the recorded one."""

# A reboot must not start a node on an empty directory. The installer enables the service again.
_STOP = '[ ! -e "$2" ] || systemctl disable --quiet --now "$1"'


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """The options that decide the result. A repeated command has the same."""

    hosts: tuple[str, ...] = ()
    """The address of each host. The default is those of the present nodes."""
    source: str = ""
    at: str = ""
    target: str = ""
    partial: bool = False
    engines: bool = False
    practice: bool = False


class Record(msgspec.Struct, kw_only=True):
    """The contents of `RECORD_FILE`, which describe the latest restore that has stopped anything."""

    request: Request
    stamp: str
    source: str
    target: str
    nodes: list[tuple[int, list[str]]]
    """The ID and the names of each node. The restored one is first."""
    retired: list[tuple[int, str]]
    """The ID and the address of each old node whose host is not part of the new cluster."""
    stage: str = ""
    saved_s: float = 0
    restored: Restored | None = None
    backup_host: str = ""
    source_host: str = ""
    """The SSH destinations of the hosts that run the new backup, and that read the old one."""
    replaced: dict[str, int] = {}
    """The `Link.until_ms` for each old backup, or 0 for one that this restore stops."""
    unseen: list[str] = []
    """Those of the old backups whose clusters may still run, because none of their hosts was reached."""
    cluster_id: str = ""
    """The restored cluster's ID in its backup. Nodes that have lost their data no longer have it."""

    @property
    def name(self) -> str:
        """The name under which the hosts keep their old data."""
        return f"before-restore-{self.stamp}"


@dataclass
class _Restore:
    """The steps of one restore."""

    deployment: Deployment
    record: Record
    options: str
    """The contents of --backup-env."""
    plan: Plan = field(default_factory=lambda: Plan(""))

    @property
    def nodes(self) -> list[Node]:
        return [self.deployment.node_at(node, address_of(names)) for node, names in self.record.nodes]

    @property
    def retired(self) -> list[Node]:
        return [self.deployment.node_at(node, address) for node, address in self.record.retired]

    @property
    def backup_host(self) -> Host:
        return Host(self.record.backup_host)

    @property
    def places(self) -> dict[Host, Node | Host]:
        """The hosts of the new cluster, each with the argument for `Deployment.facts`."""
        found: dict[Host, Node | Host] = {each.host: each for each in self.nodes}
        is_shared = str(self.backup_host) in map(str, found)
        return (
            found
            if is_shared or self.record.request.practice
            else found | {self.backup_host: self.backup_host}
        )

    def save(self, stage: str) -> None:
        self.record.stage, self.record.saved_s = stage, time.time()
        self.deployment.save_logins()
        text = msgspec.json.format(msgspec.json.encode(self.record))
        replace_file(self.deployment.path / RECORD_FILE, text + b"\n")

    # -- until the old data is moved aside

    def plan_programs(self, release: Release | None) -> None:
        facts = {host: self.deployment.facts(place) for host, place in self.places.items()}
        if release is None:
            services.provide_programs(self.plan, self.deployment, facts, None)
            return
        for host in facts:  # The old services keep their program until they have stopped.
            found = programs.survey(host, release)
            programs.check(host, found, release)
            put = partial(programs.put, host, release, found.contents, self.deployment.report)
            self.plan.add(f"put {release} on {host}", put)

    def _builder(self, source: Source, release: Release | None, at_ms: int | None) -> Callable[[], Restored]:
        first, request = self.nodes[0], self.record.request
        options = [f"--at={format_time(at_ms)}"] if at_ms else []
        if request.partial:
            options.append("--partial")
        if request.engines:
            options.append("--engines")
        program = release.program if release else self.deployment.facts(first).program

        def build() -> Restored:
            restored = build_node(self.deployment, source, first, program, options)
            self.deployment.report(f"  restored {format_time(restored.at_ms)} UTC")
            for note in restored.notes:
                self.deployment.report(f"  note: {note}")
            return restored

        return build

    def plan_practice(self, source: Source, release: Release | None, at_ms: int | None) -> None:
        first, restore = self.nodes[0], self._builder(source, release, at_ms)

        def practise() -> None:
            try:
                restored = restore()
            finally:
                (self.deployment.path / NEXT_KEY_FILE).unlink(missing_ok=True)
                agent.call(first.host, type(None), "end_staging", first.service.data)
            for name, count in restored.keys.items():
                self.deployment.report(f"  {name}: {count:,} restored")
            self.plan.result = (
                f"{source.url} can be restored to {time_and_age(restored.at_ms)}; the cluster is unchanged"
            )

        self.plan.add(
            f"restore the backup in a temporary directory on {first.host}, and delete that", practise
        )

    def plan_replacement(self, source: Source, release: Release | None, at_ms: int | None) -> None:
        if target := self.record.request.target:
            target_check.check_target(
                self.plan, self.deployment, self.backup_host, target, self.options, is_new=True
            )
        self.plan_build(source, release, at_ms)
        self.plan_swap(release, at_ms)
        self.plan_start()

    def plan_build(self, source: Source, release: Release | None, at_ms: int | None) -> None:
        first, restore = self.nodes[0], self._builder(source, release, at_ms)

        def build() -> None:
            # The key of a failed attempt may be retired by now. Data that is staged elsewhere still needs it.
            last = read_record(self.deployment.path)
            if last is None or last.stage != BUILT or _has_leader(self.deployment):
                (self.deployment.path / NEXT_KEY_FILE).unlink(missing_ok=True)
            self.record.restored = restore()
            if source.options:  # For the backup's next host.
                replace_file(self.deployment.path / backup.FOLDER / OPTIONS_COPY, source.options.encode())
            self.save(BUILT)

        copy = f"fetch a copy from {source.host}, and " if source.must_be_copied_to(first) else ""
        self.plan.add(
            f"{copy}restore the backup beside the data of {first}; if that fails, nothing is stopped", build
        )

    def plan_swap(self, release: Release | None, at_ms: int | None) -> None:
        deployment, nodes = self.deployment, self.nodes
        running = {each.redis: each.status for each in deployment.cluster.statuses() if each.status}
        stopped = self._old_services(running)
        if any(each["format"] < each["newest_format"] for each in running.values()):
            self.plan.losses.append("the restore also finalizes the upgrade, so no rollback is possible")
        if self.retired and {each.address for each in deployment.nodes()}.isdisjoint(
            each.address for each in nodes
        ):
            self.plan.losses.append(
                f"the new hosts replace all old ones, also in {deployment.path} and in your profile; to "
                "leave the cluster as it is, pass --practice"
            )
        point = time_and_age(at_ms) if at_ms else "the latest recovery point"
        self.plan.losses.append(
            f"the cluster stops, and returns to {point} in {self.record.source}; all later writes are lost "
            "to it, and stay only in the data that is moved aside"
        )

        def stop() -> None:
            for host, service in stopped:
                host.run(_STOP, service.name, service.unit)
            if left := [each for each in deployment.cluster.statuses() if each.status]:
                refuse(f"node {left[0].node} still runs at {left[0].redis}; stop it")

        def install() -> None:
            self._issue_certificates()
            if release is not None:
                for host in self.places:
                    programs.switch(host, release.program, deployment.report)
            for node in nodes:
                deployment.install(node, start=False)
                node_settings.update_members(deployment, node, nodes)

        def move_aside() -> None:
            for node in nodes:
                if aside := agent.call(node.host, str, "move_aside", node.service.data, self.record.name):
                    deployment.report(f"  the old data of {node.address} is in {aside}")

        def move_in() -> None:
            agent.call(nodes[0].host, type(None), "move_in", nodes[0].service.data, self.record.name)
            records.record_restore(deployment, nodes)
            self.save(SWAPPED)

        hosts = ", ".join(dict.fromkeys(str(host) for host, _ in stopped))
        self.plan.add(f"stop the services on {hosts}" if hosts else "check that no old node runs", stop)
        self.plan.add("move the old data aside", move_aside)
        self.plan.add(f"issue certificates for {', '.join(map(str, nodes))}, and install them", install)
        self.plan.add(f"move the restored data into node {nodes[0].id}", move_in)

    def _old_services(self, running: Collection[str]) -> list[tuple[Host, Service]]:
        """Return the installed services, with the backups first. `running` has the addresses that respond."""
        deployment, places, nodes = self.deployment, self.places, self.nodes
        for node in self.retired:
            if deployment.can_reach(node):
                places.setdefault(node.host, node)
                nodes.append(node)
            elif node.redis in running:
                refuse(f"{node} is running, but {deployment.login_error(node)}; stop it first")
            else:
                loss = (
                    f"{node.address} cannot be reached; keep it off, or its old data may serve clients again"
                )
                if loss not in self.plan.losses:
                    self.plan.losses.append(loss)
        facts = {host: deployment.facts(place) for host, place in places.items()}
        return [
            *(
                (host, BACKUP_SERVICE)
                for host, each in facts.items()
                if deployment.is_ours(each.backup.authority)
            ),
            *(
                (node.host, node.service)
                for node in nodes
                if deployment.is_ours(deployment.facts(node).node.authority)
            ),
        ]

    def _issue_certificates(self) -> None:
        """Make the PKI directory describe the new cluster. An installer takes no certificate that is older
        than its host's, so each node gets a new one.
        """
        pki = self.deployment.pki
        for node, names in self.record.nodes:
            pki.issue_node(node, names)
        services.revoke_nodes(self.deployment, all_hosts(pki).keys() - dict(self.record.nodes).keys())
        for node, _ in self.record.nodes:
            write_node_folder(pki, node)

    # -- once the restored cluster may run

    def plan_start(self) -> None:
        deployment, (first, *others) = self.deployment, self.nodes
        self.plan.add(f"start {first}", partial(self._start_first, first))
        # While all voters are on one host, shards would get several replicas there.
        for nodes in sorted(by_host(others), key=lambda each: each[0].address == first.address):
            self.plan.add(f"let {describe(nodes)} copy the data, and vote", partial(self._join, nodes))
        self.plan.add("wait until every keyspace has its replicas, and test the cluster", self._verify)
        if admin_profile.saved_login(deployment) or not has_profile():
            self.plan.add(
                "save the profile; if its password no longer works, give the user admin a further one",
                partial(admin_profile.create_profile, deployment, self.nodes),
            )
        reachable = [*self.nodes, *filter(deployment.can_reach, self.retired)]
        services.remove_other_backups(self.plan, deployment, self.backup_host, reachable)
        self.plan.add(
            f"start a backup to {self.record.target} on {self.backup_host}, and wait for a recovery point",
            self._start_backup,
        )
        self.plan.add("compare the key counts", self._finish)

    def _start_first(self, node: Node) -> None:
        cluster = self.deployment.cluster
        agent.call(node.host, type(None), "end_staging", node.service.data)
        self.deployment.install(node)

        def pending() -> str:
            state = cluster.current_state()
            return state if isinstance(state, str) else ""

        cluster.wait(pending, lambda: failure_among([node]))
        if node.instance.is_shared:
            cluster.wait_for_machines([node.id], lambda: failure_among([node]))

    def _join(self, nodes: Sequence[Node]) -> None:
        state = self.deployment.cluster.state()
        voters = state.leader.keyspaces[DEFAULT]["members"]["voters"]
        waiting = [each for each in nodes if each.id not in voters]
        for node in waiting:
            if node.id not in state.leader.addresses or not state.is_healthy(node.id):
                membership.join(self.deployment, node, dict(self.record.nodes)[node.id])
        if waiting:
            membership.promote(self.deployment, waiting)

    def _verify(self) -> None:
        self.deployment.cluster.verify(watch=lambda: failure_among(self.nodes))

    def _start_backup(self) -> None:
        deployment, host = self.deployment, self.backup_host
        # The recovery point may be older than the backup's user, or than its password.
        options = (("ssl_ca_certs", str(deployment.path / CA_CERTIFICATE_FILE)),)
        login = Login(
            True, backup.USER, backup.password_file(deployment.path).read_text().strip(), "", options
        )
        try:
            execute(login.url(self.nodes[0].redis), "PING")
        except CommandError:
            deployment.cluster.execute("ACL", "SETUSER", *backup.initial_user(deployment.path).split()[1:])
        directory = backup.archive_directory(self.record.target)
        if directory and not self.record.request.target:  # It is in the old backup, which may be root's copy.
            host.run('[ ! -d "$1" ] || chmod go+x "$1" || :', str(Path(directory).parent))
        # Without a link, a new folder passes for the successor, and another target is never found.
        for old in self.record.replaced:
            if old in self.record.unseen or root_of(old) != root_of(self.record.target):
                self._link(old, is_certain=False)
        deployment.install_backup(host, self.record.target, options=self.options.encode())
        for old in self.record.replaced:
            if old not in self.record.unseen:
                self._link(old, is_certain=True)

    def _link(self, old: str, *, is_certain: bool) -> None:
        new, until_ms = self.record.target, self.record.replaced[old]
        writer = Host(self.record.source_host) if local_path_of(old) else self.backup_host
        if old != new.rstrip("/"):
            options = self.options or self._stored_options()
            target_copy.link(self.deployment, writer, old, new, options, until_ms, is_certain=is_certain)

    def _stored_options(self) -> str:
        copy = self.deployment.path / backup.FOLDER / OPTIONS_COPY
        return copy.read_text() if copy.exists() else ""

    def _finish(self) -> None:
        record, restored = self.record, self.record.restored
        assert restored is not None
        cluster = self.deployment.cluster
        databases = {name: number for number, name in keyspaces_by_database(cluster.statuses()).items()}
        lines, missing = compare_counts(restored.keys, keyspace_statuses(cluster.url), databases)
        for line in lines:
            self.deployment.report(f"  {line}")
        if missing:
            raise CommandError(
                f"the cluster lacks the restored keyspaces {', '.join(missing)}; {AGAIN_ADVICE}; to do "
                f"without them, delete {self.deployment.path / RECORD_FILE}",
                1,
            )
        record.cluster_id = _cluster_id(self.deployment)
        self.save(FINISHED)
        addresses = ",".join(each.redis for each in self.nodes)
        is_nested = record.target.startswith(f"{record.source.rstrip('/')}/")
        self.plan.result = (
            f"the cluster at {addresses} is restored to {format_time(restored.at_ms)} UTC\n"
            f"the backup now goes to {record.target}; the old recovery points stay in {record.source}"
            f"{', which holds the new backup too, so do not delete it' if is_nested else ''}\n"
            f"store a new copy of {self.deployment.path}; once you have checked the data, delete the "
            f"directories named *{record.name} on the hosts"
        )


def plan_restore(
    deployment: Deployment,
    hosts: Sequence[NewHost],
    request: Request,
    *,
    package: Path | None = None,
    backup_options: Path | None = None,
    again: bool = False,
) -> Plan:
    """Plan a restore, or what remains of the last one if that had the same `request`."""
    logins = deepcopy(deployment.logins)
    deployment.logins.nodes |= {each.address: each.host.destination for each in hosts}
    if not backup.target_of(deployment.pki.path):
        refuse(
            f"{deployment.path} has no backup; run comity init --backup URL, and put the backup's key in "
            f"{backup.FOLDER}/backup.key there",
            2,
        )
    last, release = read_record(deployment.path), Release.at(package) if package else None
    options = backup_environment.read(backup_options, deployment.report) if backup_options else ""
    if request.practice:
        if request.target or request.engines:
            refuse("--practice starts no cluster; leave out --backup and --engines", 2)
        require_finished(deployment)
        last = None

    def make_plan() -> Plan:
        plan = _plan_new(deployment, hosts, request, release, options, last)
        if request.practice:  # Later tasks must not look for the spare hosts.
            deployment.logins = logins
        return plan

    is_old = last is not None and time.time() - last.saved_s > REPEAT_WITHIN_S
    if last and last.stage == BUILT and ((is_old and not request.at) or _has_leader(deployment)):
        last = None  # The old cluster may have been running since, so the backup may have a later point.
    if last and last.stage == SWAPPED and not again:
        _change_target(last, request)
    if last and last.stage == SWAPPED and last.request != request and not again:
        refuse(
            "an unfinished restore had other options, and its cluster may have accepted writes; repeat that "
            "command, or to start over, pass --again"
        )
    if last is None or again or last.request != request:
        try:
            return make_plan()
        except NoProgramError as error:
            return plan_reader(error.host, release, make_plan)
    return _plan_rest(deployment, last, release, options, is_old=is_old)


def _plan_rest(
    deployment: Deployment, last: Record, release: Release | None, options: str, *, is_old: bool
) -> Plan:
    assert last.restored is not None
    task, began = (
        _Restore(deployment, last, options),
        f"the restore to {format_time(last.restored.at_ms)} UTC",
    )
    if last.stage == FINISHED:
        if is_old:
            refuse(f"{began} had the same options; {AGAIN_ADVICE}")
        try:
            deployment.cluster.state()
        except CommandError as error:
            refuse(f"{began} had finished, but now {error}; {AGAIN_ADVICE}")
        if not (found := _cluster_id(deployment)) or last.cluster_id not in ("", found):
            refuse(f"{began} had finished, but the nodes no longer have its data; {AGAIN_ADVICE}")
        if not last.cluster_id and backup_progress(deployment.cluster.url) is None:  # An earlier release's.
            refuse(f"{began} had finished, but the nodes may have lost its data; {AGAIN_ADVICE}")
        task.plan.add("test the cluster", deployment.cluster.verify)
        task.plan.result = f"{began} has finished already; {AGAIN_ADVICE}"
        return task.plan
    last.backup_host = deployment.chosen_backup_host or last.backup_host or deployment.logins.backup
    deployment.logins.backup = last.backup_host
    task.plan.warnings.append(f"this continues {began}; to start over, pass --again")
    for node in task.nodes:
        checks.check_host(deployment, node, may_be_blank=True)
    first = task.nodes[0]
    if last.stage == BUILT:
        if not agent.call(first.host, bool, "has_staged", first.service.data, last.name):
            refuse(f"the restored data is gone from {first.address}; {AGAIN_ADVICE}")
        task.plan_programs(release)
        task.plan_swap(release, last.restored.at_ms)
    elif deployment.facts(first).node.data_id != first.id:  # It would start a new, empty cluster.
        refuse(f"{first} no longer has the data of {began}; {AGAIN_ADVICE}")
    task.plan_start()
    return task.plan


def require_finished(deployment: Deployment) -> None:
    """Refuse in the middle of a restore, when a node that is started may have no data."""
    last = read_record(deployment.path)
    if last and (last.stage == SWAPPED or (last.stage == BUILT and not _has_leader(deployment))):
        refuse(
            "a restore is unfinished; repeat comity deploy restore with the same options, or if you have "
            f"finished it by hand, delete {deployment.path / RECORD_FILE}"
        )


def _has_leader(deployment: Deployment) -> bool:
    return leader_among(deployment.cluster.statuses(), DEFAULT) is not None


def _cluster_id(deployment: Deployment) -> str:
    reply = deployment.cluster.execute("CONFIG", "GET", CLUSTER_ID_SETTING)
    return str(reply[1]) if reply else ""


def _change_target(last: Record, request: Request) -> None:
    """Accept a repeated command that corrects only --backup, which may be what has stopped the restore."""
    corrected = msgspec.structs.replace(last.request, target=request.target)
    if request.target and request == corrected != last.request:
        _check_target(request.target, last.source)
        last.request, last.target = request, request.target


def read_record(directory: Path) -> Record | None:
    """Return the record of a PKI directory's latest restore, if there was one. Raises `CommandError`."""
    file = directory / RECORD_FILE
    try:
        return msgspec.json.decode(file.read_bytes(), type=Record) if file.exists() else None
    except ValueError as error:
        refuse(f"{file} is damaged: {error}; delete it to begin a new restore", 2)


def _plan_new(
    deployment: Deployment,
    hosts: Sequence[NewHost],
    request: Request,
    release: Release | None,
    options: str,
    last: Record | None,
) -> Plan:
    stamp, recorded = time.strftime(STAMP_FORMAT, time.gmtime()), deployment.backup_target()
    try:
        at_ms = parse_time_ms(request.at) if request.at else None
        local_path_of(request.source or recorded)
    except (BackupError, ValueError) as error:
        refuse(str(error), 2)
    running = {each.redis for each in deployment.cluster.statuses() if each.status}
    old = [each for each in deployment.nodes() if each.redis in running]
    hosts_to_ask = partial(readers, deployment, hosts, release, options)
    survey = _survey(deployment, request, at_ms, hosts_to_ask, last)
    url, found = survey.url, survey.found
    present = deployment.backup_target() if request.source else survey.latest_url
    target = request.target or next_target(present, stamp)
    _check_target(target, url, recorded, deployment.backup_target())
    old = list({each.place: each for each in (*old, *deployment.nodes())}.values())
    checks.check_directory(deployment, old)
    chosen = choose_nodes(deployment, hosts)
    source = find_backup(deployment, url, survey.options, list(chosen), old, found.host if found else None)
    if source.archive.own_target:
        refuse(f"{BACKUP_OPTIONS_FILE} sets BACKUP_URL; remove that line, and pass its URL as --from")
    if found is None and not request.source:  # It would be restored without a look at its successors.
        refuse(f"{survey.error}; correct that, or choose a backup with --from")
    installed = source.archive.installed_target.rstrip("/")
    is_default = not request.source and not (last and last.stage != FINISHED)
    if is_default and installed not in ("", present):
        refuse(
            f"the backup on {source.host} goes to {installed}, but {deployment.path} leads to {present}; "
            f"{checks.OUTDATED_ADVICE}, or choose the backup with --from"
        )
    listed_ms = found.generation.spans_ms if found else None
    spans_ms = listed_ms if source.archive.spans_ms is None else source.archive.spans_ms
    if spans_ms is not None and not (request.partial and at_ms):
        at_ms = choose_time_ms(url, spans_ms, at_ms)
    # The node on the backup's host needs no copy of it.
    nodes = sorted(chosen, key=lambda each: str(each.host) != str(source.host))
    addresses = {each.address for each in nodes}
    record = Record(
        request=request,
        stamp=stamp,
        source=url,
        target=target,
        nodes=[(each.id, chosen[each]) for each in nodes],
        retired=[(each.id, each.address) for each in old if each.address not in addresses],
        backup_host=deployment.logins.backup,
        source_host=source.host.destination,
        replaced={url: at_ms or 0},
    )
    _note_replaced(record, deployment, survey, old, nodes)
    task = _Restore(deployment, record, options)
    task.plan.warnings += survey.warnings
    check_hosts(task.plan, deployment, nodes, source)
    task.plan_programs(release)
    if request.practice:
        task.plan_practice(source, release, at_ms)
    else:
        task.plan_replacement(source, release, at_ms)
    return task.plan


def _note_replaced(
    record: Record, deployment: Deployment, survey: Survey, old: Sequence[Node], new: Sequence[Node]
) -> None:
    """Record which backups the restore ends, and which of them it cannot be sure of."""
    reached = {each.address for each in (*old, *new) if deployment.can_reach(each)}
    for found in survey.replaced:
        url = found.generation.url
        if url == record.source or not record.request.source:
            record.replaced[url] = max(record.replaced.get(url, 0), found.generation.last_ms)
            if reached.isdisjoint(addresses_in(found) or (each.address for each in old)):
                record.unseen.append(url)
    for _, service in observation.backup_services(deployment):
        if installed := backup.target_in(service.target_line).rstrip("/"):
            record.replaced[installed] = 0


def _survey(
    deployment: Deployment,
    request: Request,
    at_ms: int | None,
    hosts_to_ask: Callable[[], Sequence[Access]],
    last: Record | None,
) -> Survey:
    unfinished, is_running = last.source if last and last.stage != FINISHED else "", _has_leader(deployment)

    def choose(backups: Backups) -> str:
        if request.source:
            return backups.known
        return backups.choose(at_ms, is_in_use=is_running or bool(unfinished), hosts=request.hosts)

    known = request.source or unfinished or deployment.backup_target()
    past = [] if request.source else past_targets(deployment)
    learns = not is_running and not request.practice
    return survey_backups(deployment, known, hosts_to_ask, choose, learns=learns, past=past)


def _check_target(target: str, *used: str) -> None:
    try:
        backup.archive_directory(target)
    except (BackupError, ValueError) as error:
        refuse(str(error), 2)
    if target.rstrip("/") in (each.rstrip("/") for each in used):
        refuse("a restored cluster needs a new target for its backup; correct --backup", 2)


def compare_counts(
    restored: Mapping[str, int], found: Sequence[KeyspaceStatus], databases: Mapping[str, int]
) -> tuple[list[str], list[str]]:
    """Return a line for each restored keyspace, and the names of those that the cluster lacks.

    Other differences are only shown, because keys expire and clients may have reconnected.
    """
    counts = {each.name: sum(shard["keys"] or 0 for shard in each.shards) for each in found}
    lines = [
        f"{label_of(name, databases.get(name, 0))}: {count:,} restored, {counts[name]:,} now"
        + (
            " (fewer: check whether keys have expired, or clients have deleted them)"
            if counts[name] < count
            else ""
        )
        for name, count in restored.items()
        if name in counts
    ]
    return lines, [name for name, count in restored.items() if count and name not in counts]
