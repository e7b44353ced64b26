"""The steps of a restore.

One node is built from the backup while the old cluster still runs. Only then does the task stop the services
and move their data aside. The other nodes join the first one.

Gateways do not join. At the recovery point, database 0 may have been where every gateway receives it.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import msgspec

from comity.backup.errors import format_time
from comity.backup.lineage import root_of
from comity.backup.targets import local_path_of
from comity.formats.keyspace_names import label_of
from comity.formats.versions import is_too_old
from comity.keyspaces.catalogue import DEFAULT
from comity.ops.deploy import (
    admin_profile,
    agent,
    backup_service,
    checks,
    fronts,
    gateways,
    membership,
    node_settings,
    programs,
    records,
    roles,
    services,
    startup,
    target_check,
    target_copy,
)
from comity.ops.deploy.deployment import (
    OPTIONS_COPY,
    Deployment,
    Node,
    by_host,
    describe,
    failure_among,
)
from comity.ops.deploy.host import Host
from comity.ops.deploy.node_folders import NEXT_KEY_FILE
from comity.ops.deploy.plan import Plan, refuse
from comity.ops.deploy.programs import Release
from comity.ops.deploy.restore.choice import time_and_age
from comity.ops.deploy.restore.record import (
    AGAIN_ADVICE,
    BUILT,
    FINISHED,
    RECORD_FILE,
    SWAPPED,
    Record,
    read_record,
)
from comity.ops.deploy.restore.source import (
    Restored,
    Source,
    build_node,
)
from comity.ops.deploy.restore.survey import cluster_id, has_leader
from comity.ops.errors import CommandError
from comity.ops.hosts import backup
from comity.ops.hosts.layout import BACKUP_SERVICE, Service
from comity.ops.hosts.nodes import address_of, all_hosts, write_node_folder
from comity.ops.keyspace_status import KeyspaceStatus, keyspace_statuses
from comity.ops.node_status import NodeStatus, keyspaces_by_database
from comity.ops.profile import has_profile
from comity.ops.rebuild.cluster_state import REBUILD_ID_STEP
from comity.system.files import replace_file
from comity.version import __version__

# A reboot must not start a node on an empty directory. The installer enables the service again.
_STOP = '[ ! -e "$2" ] || systemctl disable --quiet --now "$1"'


@dataclass
class Steps:
    """Adds the steps of one restore to a plan. Its `plan_` methods raise `CommandError` to refuse."""

    deployment: Deployment
    record: Record
    options: str
    """The contents of --backup-env."""
    plan: Plan

    @property
    def nodes(self) -> list[Node]:
        """The nodes of the new cluster. The restored one is first."""
        described = (self.deployment.node_at(node, address_of(names)) for node, names in self.record.nodes)
        return [replace(each, is_gateway=False) for each in described]

    @property
    def retired(self) -> list[Node]:
        """The old servers whose hosts are left out."""
        return [self.deployment.node_at(node, address) for node, address in self.record.retired]

    @property
    def gateways(self) -> list[Node]:
        """The gateways of the old cluster."""
        return [replace(self.deployment.node_at(*each), is_gateway=True) for each in self.record.gateways]

    @property
    def backup_host(self) -> Host:
        """The host of the new cluster's backup."""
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

    def _save(self, stage: str) -> None:
        self.record.stage, self.record.saved_s = stage, time.time()
        self.deployment.save_logins()
        text = msgspec.json.format(msgspec.json.encode(self.record))
        replace_file(self.deployment.path / RECORD_FILE, text + b"\n")

    # -- until the old data is moved aside

    def plan_programs(self, release: Release | None) -> None:
        """Plan to put the release on the hosts, or check the program that they have."""
        facts = {host: self.deployment.facts(place) for host, place in self.places.items()}
        if release is None:
            services.provide_programs(self.plan, self.deployment, facts, None)
            for host, each in facts.items():
                if each.version != __version__ and is_too_old(programs.survey(host).contents.format):
                    refuse(
                        f"{host} has comity {each.version}, which is too old for this command; pass a newer "
                        "wheel as --package, or use the `comity` of that release"
                    )
                self._check_settings(host, each.program)
            return
        for host, each in facts.items():  # The old services keep their program until they have stopped.
            found = programs.survey(host, release)
            programs.check(host, found, release)
            if each.version and found.selects(release.program):
                self._check_settings(host, release.program)
            self.plan.add(f"put {release} on {host}", partial(self._put, host, release, found.contents))

    def _put(self, host: Host, release: Release, like: programs.Contents) -> None:
        programs.put(host, release, like, self.deployment.report)
        self._check_settings(host, release.program)

    def _check_settings(self, host: Host, program: str) -> None:
        for node in self.nodes:
            if node.host == host and not self.record.request.practice:
                startup.check_kept_settings(self.deployment, node, program)

    def _builder(self, source: Source, release: Release | None, at_ms: int | None) -> Callable[[], Restored]:
        first, request = self.nodes[0], self.record.request
        options = [f"--at={format_time(at_ms)}"] if at_ms else []
        if request.partial:
            options.append("--partial")
        if request.engines:
            options.append("--engines")
        if request.users:
            options.append(f"--users={request.users}")
        program = (release or self.deployment.facts(first)).program
        options.append("--ignore-successors")  # The plan has chosen among them.
        if request.skip_external or request.practice:
            options.append("--skip-external")
        if not request.practice:
            options.append("--keep-reporting")
        elif not request.users:
            options.append("--users=old")  # No node starts on the result.

        def build() -> Restored:
            restored = build_node(self.deployment, source, first, program, options)
            self.deployment.report(f"  restored {format_time(restored.at_ms)} UTC")
            for note in restored.notes:
                self.deployment.report(f"  note: {note}")
            return restored

        return build

    def plan_practice(self, source: Source, release: Release | None, at_ms: int | None) -> None:
        """Plan to restore the backup without using the result."""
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
                f"{source.url} can be restored to {time_and_age(restored.at_ms, time.time())}; "
                "the cluster is unchanged"
            )

        self.plan.add(
            f"restore the backup in a temporary directory on {first.host}, and delete that", practise
        )

    def plan_replacement(self, source: Source, release: Release | None, at_ms: int | None) -> None:
        """Plan a whole restore."""
        if target := self.record.request.target:
            target_check.check_target(
                self.plan, self.deployment, self.backup_host, target, self.options, is_new=True
            )
        self._plan_build(source, release, at_ms)
        self.plan_swap(release, at_ms)
        self.plan_start(release)

    def _plan_build(self, source: Source, release: Release | None, at_ms: int | None) -> None:
        first, restore = self.nodes[0], self._builder(source, release, at_ms)

        def build() -> None:
            # The key of a failed attempt may be retired by now. Data that is staged elsewhere still needs it.
            last = read_record(self.deployment.path)
            if last is None or last.stage != BUILT or has_leader(self.deployment):
                (self.deployment.path / NEXT_KEY_FILE).unlink(missing_ok=True)
            self.record.restored = restore()
            if source.options:  # For the backup's next host.
                replace_file(self.deployment.path / backup.FOLDER / OPTIONS_COPY, source.options.encode())
            self._save(BUILT)

        copy = f"fetch a copy from {source.host}, and " if source.must_be_copied_to(first) else ""
        if self.record.request.engines:
            self.plan.losses.append("the first step locks the old cluster out of the external backends")
        self.plan.add(
            f"{copy}restore the backup beside the data of {first}; if that fails, nothing is stopped", build
        )

    def plan_swap(self, release: Release | None, at_ms: int | None) -> None:
        """Plan to stop the old cluster, and to replace its data with the built node."""
        deployment, nodes = self.deployment, self.nodes
        running = self._running_servers()
        stopped = self._old_services(running)
        if any(each.status and each.status.can_finalize for each in running):
            self.plan.losses.append("the restore also finalizes the upgrade, so no rollback is possible")
        if self.retired and {each.address for each in deployment.nodes()}.isdisjoint(
            each.address for each in nodes
        ):
            self.plan.losses.append(
                f"the new hosts replace all old ones, also in {deployment.path} and in your profile; to "
                "leave the cluster as it is, pass --practice"
            )
        point = time_and_age(at_ms, time.time()) if at_ms else "the latest recovery point"
        self.plan.losses.append(
            f"the cluster stops, and returns to {point} in {self.record.source}; all later writes are lost "
            "to it, and stay only in the data that is moved aside"
        )

        def stop() -> None:
            for host, service in stopped:
                host.run(_STOP, service.name, service.unit)
            if left := self._running_servers():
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
            self._save(SWAPPED)

        hosts = ", ".join(dict.fromkeys(str(host) for host, _ in stopped))
        self.plan.add(f"stop the services on {hosts}" if hosts else "check that no old node runs", stop)
        self._plan_gateways()
        self.plan.add("move the old data aside", move_aside)
        self.plan.add(f"issue certificates for {', '.join(map(str, nodes))}, and install them", install)
        self.plan.add(f"move the restored data into node {nodes[0].id}", move_in)

    def _running_servers(self) -> list[NodeStatus]:
        """Return the nodes that must stop. Without them, a gateway can commit nothing."""
        seen = [each for each in self.deployment.cluster.statuses() if each.status]
        harmless = {*roles.gateways_in(seen, lambda _: False), *dict(self.record.gateways)}
        needed = {each.redis for each in self.nodes}
        return [each for each in seen if each.node not in harmless or each.redis in needed]

    def _plan_gateways(self) -> None:
        def stop(node: Node) -> None:
            try:
                node.host.run(_STOP, node.service.name, node.service.unit)
            except CommandError as error:  # A worker's machine may be switched off at any time.
                self.deployment.report(f"  warning: stop {node} yourself: {error}")

        for node in self.gateways:
            if reason := gateways.unmanaged_reason(self.deployment, node):
                self.plan.warnings.append(
                    f"if {node} runs, stop it, because its data will be outdated: {reason}"
                )
            else:
                self.plan.add(
                    f"stop {node}, which its workers cannot use until you add it again", partial(stop, node)
                )

    def _old_services(self, running: Sequence[NodeStatus]) -> list[tuple[Host, Service]]:
        """Return the installed services, with the backups first. Refuse if a `running` node has none."""
        deployment, places, nodes = self.deployment, self.places, self.nodes
        for node in self.retired:
            if deployment.can_reach(node):
                places.setdefault(node.host, node)
                nodes.append(node)
            elif node.redis in (each.redis for each in running):
                refuse(f"{node} is running, but {deployment.login_error(node)}; stop it first")
            else:
                loss = (
                    f"{node.address} cannot be reached; keep it off, or its old data may serve clients again"
                )
                if loss not in self.plan.losses:
                    self.plan.losses.append(loss)
        own = [each for each in nodes if deployment.is_ours(deployment.facts(each).node.authority)]
        by_id = {each.id % REBUILD_ID_STEP: each for each in own}
        for each in running:
            if (known := by_id.get(each.node % REBUILD_ID_STEP)) is None:
                refuse(
                    f"node {each.node} runs at {each.redis}, where this task has no service; stop it first"
                )
            checks.check_stoppable(deployment, known)
        facts = {host: deployment.facts(place) for host, place in places.items()}
        return [
            *(
                (host, BACKUP_SERVICE)
                for host, each in facts.items()
                if deployment.is_ours(each.backup.authority)
            ),
            *((node.host, node.service) for node in own),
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

    def plan_start(self, release: Release | None) -> None:
        """Plan to start the restored cluster and its backup. These steps move no data aside."""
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
        fronts.plan_update(self.plan, deployment, release)
        self.plan.warnings += map(gateways.after_restore_warning, self.gateways)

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
        voters = state.leader.keyspaces[DEFAULT].membership.voters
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
        backup_service.ensure_login(deployment, self.nodes[:1])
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
        record.cluster_id = cluster_id(self.deployment)
        self._save(FINISHED)
        addresses = ",".join(each.redis for each in self.nodes)
        is_nested = record.target.startswith(f"{record.source.rstrip('/')}/")
        self.plan.result = (
            f"the cluster at {addresses} is restored to {format_time(restored.at_ms)} UTC\n"
            f"the backup now goes to {record.target}; the old recovery points stay in {record.source}"
            f"{', which holds the new backup too, so do not delete it' if is_nested else ''}\n"
            f"store a new copy of {self.deployment.path}; once you have checked the data, delete the "
            f"directories named *{record.name} on the hosts"
        )
        self.plan.result += "".join(f"\n{gateways.after_restore_warning(each)}" for each in self.gateways)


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
