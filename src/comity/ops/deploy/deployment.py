"""A cluster that the installers have set up: its PKI directory, its nodes and their hosts."""

import fcntl
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cached_property
from pathlib import Path
from typing import Any

import msgspec

from comity.keyspaces.catalogue import DEFAULT
from comity.ops.backup_place import find_weakness
from comity.ops.deploy import adoption, backup_environment, node_folders, own_settings, roles
from comity.ops.deploy.cluster import Cluster
from comity.ops.deploy.description import (
    DESCRIPTION_FILE,
    Backup,
    Description,
    Member,
    encode,
    merge_certificates,
)
from comity.ops.deploy.host import Host, HostFacts, HostUnreachableError
from comity.ops.deploy.plan import Report, refuse
from comity.ops.hosts import backup
from comity.ops.hosts.layout import (
    BACKUP_OPTIONS_FILE,
    BACKUP_SERVICE,
    ONLY_INSTANCE,
    Instance,
    Ports,
    Service,
)
from comity.ops.hosts.nodes import (
    MASTER_KEY_FILE,
    NODES_PER_HOST_FILE,
    address_of,
    all_hosts,
    has_installers,
    instance_of,
    nodes_per_host,
)
from comity.ops.login import Login
from comity.ops.node_status import NodeStatus, leader_among, query_reports
from comity.ops.rebuild.cluster_state import ClusterState
from comity.parsing.addresses import host_in, join_address
from comity.server import certificates
from comity.server.certificates import USER, Identity
from comity.server.errors import SettingsError
from comity.server.pki_dir import ADMIN, PkiDirectory
from comity.server.tls import CA_CERTIFICATE_FILE
from comity.system.files import replace_file

LOGINS_FILE = "ssh.json"
LOGIN_CERTIFICATE_FILE = "deploy-login.pem"
"""The client certificate and key of a running task."""
LOGIN_VALIDITY_DAYS = 7
OPTIONS_COPY = "options.env"
NO_DIRECTORY_ADVICE = (
    "pass its directory, or a copy, as --secrets; if every copy is lost, see comity manual reference/deploy"
)


class Logins(msgspec.Struct):
    """The contents of `LOGINS_FILE`. A directory of `comity init` has none."""

    nodes: dict[str, str] = {}
    """The SSH destination for each node's address."""
    backup: str = ""
    """The SSH destination that this task intends for the backup. The file has the present one."""
    user: str = "root"
    """The user for any other host."""
    former_backups: list[str] = []
    """The SSH destinations of other hosts that may have the backup's service."""


@dataclass(frozen=True)
class Node:
    """A node and where it runs. `address` is the name or IP address that it listens on."""

    id: int
    address: str
    host: Host
    instance: Instance = ONLY_INSTANCE
    is_gateway: bool = field(default=False, compare=False)

    def __str__(self) -> str:
        return describe([self])

    @property
    def place(self) -> tuple[str, Instance]:
        """What the node has in common with its predecessors and successors, but with no other node."""
        return self.address.lower(), self.instance

    @property
    def service(self) -> Service:
        """The node's service and files."""
        return self.instance.service

    @property
    def ports(self) -> Ports:
        """The node's ports."""
        return self.instance.ports

    @property
    def redis(self) -> str:
        """The Redis address, as HOST:PORT."""
        return join_address(self.address, self.ports.redis)

    @property
    def peer(self) -> str:
        """The peer address, as HOST:PORT."""
        return join_address(self.address, self.ports.peer)

    def facts(self) -> HostFacts:
        """Read the state of the node's host. Raises `HostError`."""
        return self.host.facts(self.address, self.service, self.instance.all_ports)


def numbers_of(nodes: Sequence[Node]) -> str:
    """Return "node 1", "nodes 1, 2" or "gateway 4"."""
    kind = "gateway" if nodes and all(each.is_gateway for each in nodes) else "node"
    return f"{kind}{'s' if len(nodes) > 1 else ''} {', '.join(str(each.id) for each in nodes)}"


def describe(nodes: Sequence[Node]) -> str:
    """Name nodes of one host, as in "nodes 1, 2 on 10.0.0.1"."""
    return f"{numbers_of(nodes)} on {nodes[0].address}"


def by_host(nodes: Iterable[Node]) -> list[list[Node]]:
    """Group nodes by their address, and keep their order."""
    groups: dict[str, list[Node]] = {}
    for node in nodes:
        groups.setdefault(node.address, []).append(node)
    return list(groups.values())


@dataclass(frozen=True)
class NewHost:
    """A host for nodes. `names` go into their certificates, and they listen on the first."""

    host: Host
    names: tuple[str, ...]

    @classmethod
    def parse(cls, text: str, user: str = "") -> NewHost:
        """Parse [USER@]HOST[,NAME...]. `user` is the default, in place of that of `ssh`."""
        login, at, listed = text.rpartition("@")
        names = tuple(name.strip("[]") for name in listed.split(","))
        host = Host(f"{login or user}@{names[0]}" if at or user else names[0])
        names = (str(host), *names[1:])
        try:
            for name in names:
                certificates.check_host(name)
            if not all(names) or not address_of(names[:1]):
                raise ValueError("it names no single host")
        except ValueError as error:
            refuse(f"{text!r} must be [USER@]HOST, such as root@10.0.0.1: {error}", 2)
        return cls(host, names)

    @property
    def address(self) -> str:
        """What the node listens on."""
        return address_of(self.names)


class Deployment:
    """Everything that a task works on. Use it within `locked`."""

    def __init__(
        self, path: Path, report: Report, timeout_s: float | None, ssh_user: str = "", backup_host: str = ""
    ) -> None:
        """`ssh_user` and `backup_host` override what the directory records."""
        self.path, self.report, self.timeout_s = path.absolute(), report, timeout_s
        self.ssh_user, self.chosen_backup_host = ssh_user, backup_host
        self.former_members: list[Member] = []
        """Members of related clusters, whose settings a restore can use."""
        self.task = ""
        """The name of the task whose plan is running."""
        self._has_seen_leader = False
        self._lock: int | None = None
        self._facts: dict[tuple[Host, tuple[str, Instance] | None], HostFacts] = {}
        self._unreachable: dict[Host, HostUnreachableError] = {}

    @cached_property
    def cleanup(self) -> ExitStack:
        """What a task holds until it ends, whether or not its plan has run."""
        return ExitStack()

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep other tasks away from the directory. The lock ends with the process."""
        try:
            if self.path.is_dir():
                self.lock()
            with self.cleanup:
                yield
        finally:
            if self._lock is not None:
                (self.path / LOGIN_CERTIFICATE_FILE).unlink(missing_ok=True)
                os.close(self._lock)
                self._lock = None

    def lock(self) -> None:
        """Take the lock of `locked`, on a directory that may have been created since."""
        if self._lock is None:
            descriptor = os.open(self.path, os.O_RDONLY)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                os.close(descriptor)
                refuse(f"another comity deploy is using {self.path}; wait for it")
            self._lock = descriptor

    @property
    def exists(self) -> bool:
        """Whether the directory has been created."""
        return (self.path / CA_CERTIFICATE_FILE).exists()

    @cached_property
    def description(self) -> Description:
        """What the cluster should be. `records` keeps it up to date."""
        return adoption.load(self.pki, self.per_host, self._stored_logins().backup)

    @property
    def has_formed(self) -> bool:
        """Whether the installation has got as far as a leader."""
        return self._has_seen_leader or not (self.path / adoption.UNFINISHED_FILE).exists()

    def save(self) -> None:
        """Store the description and the logins. A cluster that has yet to form has no description."""
        if self.has_formed:
            # `comity certs` takes no lock, and may have run during the task.
            issued = merge_certificates(self.pki.issued, PkiDirectory(self.path).issued)
            self.description, self.pki.issued = self.description.changed(certificates=issued), list(issued)
            self.pki.save()
            # The folder comes first, because a target that is left there would be adopted.
            if backup.target_of(self.path) not in ("", self.backup_target()):
                self._write_backup_folder(self.backup_target())
            replace_file(self.path / DESCRIPTION_FILE, encode(self.description))
        self.save_logins()

    @cached_property
    def pki(self) -> PkiDirectory:
        """The certificate authority and the folders."""
        if not self.exists:
            refuse(f"{self.path} has no cluster; {NO_DIRECTORY_ADVICE}", 2)
        try:
            pki = PkiDirectory(self.path)
        except SettingsError as error:
            refuse(str(error), 2)
        if not has_installers(pki):
            refuse(f"{self.path} has no installers, so its nodes were set up by hand; manage them by hand", 2)
        return pki

    @cached_property
    def per_host(self) -> int:
        """The number of nodes on each host. The plan for a new cluster sets it."""
        try:
            return nodes_per_host(self.path)
        except ValueError as error:
            refuse(f"{self.path / NODES_PER_HOST_FILE} is damaged: {error}; correct it", 2)

    @property
    def instances(self) -> list[Instance]:
        """The places for nodes that each host has."""
        return [Instance(offset, self.per_host) for offset in range(self.per_host)]

    def _stored_logins(self) -> Logins:
        file = self.path / LOGINS_FILE
        try:
            return msgspec.json.decode(file.read_bytes(), type=Logins) if file.exists() else Logins()
        except ValueError as error:
            refuse(f"{file} is damaged: {error}; correct it, or delete it to log in as root", 2)

    @cached_property
    def logins(self) -> Logins:
        """How to reach the hosts."""
        found = self._stored_logins()
        if user := self.ssh_user:

            def changed(login: str) -> str:
                return login and Host(login).with_user(user).destination

            nodes = {address: changed(login) for address, login in found.nodes.items()}
            found = Logins(nodes, changed(found.backup), user, [*map(changed, found.former_backups)])
        if found.backup:  # This task may move the backup.
            found.former_backups.append(found.backup)
        found.backup = self.chosen_backup_host or found.backup
        return found

    def host_of(self, login: str) -> Host:
        """Return the host of a login in the description, as this machine reaches it."""
        host, logins = Host(login), self.logins
        known = map(Host, filter(None, (logins.backup, *logins.former_backups, *logins.nodes.values())))
        default = host.with_user(self.ssh_user) if self.ssh_user else host
        return next((each for each in known if str(each) == str(host)), default)

    def follow_backup(self) -> None:
        """Intend the described host for the backup, unless the operator has chosen one."""
        if (present := self.description.backup) and present.host:
            login = self.host_of(present.host).destination
            self.logins.former_backups.append(login)
            self.logins.backup = self.chosen_backup_host or login

    def save_logins(self) -> None:
        """Record `logins` for later tasks, unless the directory is yet to be created."""
        if self.path.is_dir():
            logins, described = self.logins, self.description.backup if self.exists else None
            present = (
                self.host_of(described.host).destination if described and described.host else logins.backup
            )
            others = {*logins.former_backups, logins.backup} - {present, ""}
            text = msgspec.json.encode(Logins(logins.nodes, present, logins.user, sorted(others)))
            replace_file(self.path / LOGINS_FILE, msgspec.json.format(text) + b"\n")

    @cached_property
    def cluster(self) -> Cluster:
        """The running cluster. The CA signs a certificate for this task, so that it needs no password."""
        identity = Identity(self.pki.cluster, USER, ADMIN)
        pair = certificates.issue(
            self.pki.authority, identity, datetime.now(UTC), LOGIN_VALIDITY_DAYS, (), self.pki.portable_names
        )
        file, authority = self.path / LOGIN_CERTIFICATE_FILE, str(self.path / CA_CERTIFICATE_FILE)
        replace_file(file, pair.certificate + pair.key)
        options = (("ssl_ca_certs", authority), ("ssl_certfile", str(file)))
        login = Login(secure=True, ca=authority, options=options)
        return Cluster(login, lambda: [each.redis for each in self.nodes()], self.report, self.timeout_s)

    def node_at(self, node: int, address: str) -> Node:
        """Return the node with this ID and address, in its described role."""
        host = Host(self.logins.nodes.get(address, f"{self.logins.user}@{address}"))
        is_gateway = self.exists and any(at.id == node and at.is_gateway for at in self.description.members)
        return Node(node, address, host, instance_of(node, self.per_host), is_gateway)

    def nodes(self) -> list[Node]:
        """Return the servers in the description. This needs no running cluster."""
        return [self.node_at(each.id, each.address) for each in self.description.servers]

    def gateways(self) -> list[Node]:
        """Return the gateways in the description."""
        return [self.node_at(each.id, each.address) for each in self.description.members if each.is_gateway]

    def observe_members(self) -> bool:
        """Describe the leader's gateways, and its newest server in each place. Return whether there is a
        leader. Without one, the nodes that respond can still tell the gateways from the servers.
        """
        seen, described = self.cluster.statuses(), self.description
        leader = leader_among(seen, DEFAULT)
        self._has_seen_leader |= leader is not None
        if described.is_restoring:
            return leader is not None
        if leader is not None:
            named = all_hosts(self.pki)
            known = (each for each in self._members_of(leader) if named.get(each.id))
            newest = {each.id if each.is_gateway else each.place: each for each in known}
            members = tuple(
                Member(at.id, at.address, at.host.destination, self._recorded(at), at.is_gateway)
                for at in sorted(newest.values(), key=lambda each: each.id)
            )
            self.description = described.changed(members=members or described.members)
        elif gateways := self._gateways_in(seen):
            self.description = described.with_gateways(gateways)
        return leader is not None

    def _recorded(self, node: Node) -> dict[str, Any] | None:
        known = (at for at in (*self.description.members, *self.former_members) if at.settings is not None)
        alike = (at for at in known if at.id == node.id or at.is_gateway == node.is_gateway)
        return next(
            (at.settings for at in alike if self.node_at(at.id, at.address).place == node.place), None
        )

    def settings_for(self, node: Node) -> dict[str, Any]:
        """Return the record of the settings in a node's place, or else those that a new host inherits."""
        if (own := self._recorded(node)) is not None:
            return own
        for members in (self.description.members, self.former_members):
            alike = (each for each in members if instance_of(each.id, self.per_host) == node.instance)
            if records := [
                each.settings for each in alike if each.settings is not None and not each.is_gateway
            ]:
                shared = own_settings.inherited(records, shares_host=node.instance.is_shared)
                return own_settings.for_gateway(shared) if node.is_gateway else shared
        return {}

    def members(self, state: ClusterState | None = None) -> list[Node]:
        """Return the members of the running cluster, gateways included."""
        return self._members_of((state or self.cluster.state()).leader)

    def _members_of(self, leader: NodeStatus) -> list[Node]:
        named, gateways = all_hosts(self.pki), self._gateways_in([leader])
        return [
            replace(self.node_at(node, named.get(node) or host_in(at.peer)), is_gateway=node in gateways)
            for node, at in sorted(leader.addresses.items())
        ]

    def _gateways_in(self, views: Iterable[NodeStatus]) -> set[int]:
        return roles.gateways_in(
            views, lambda node: (self.path / f"node-{node}" / roles.SERVER_FILE).exists()
        )

    def facts(self, where: Node | Host) -> HostFacts:
        """Return a host's state when this task first asked, for making the plan. Raises `HostError`."""
        key = (where.host, where.place) if isinstance(where, Node) else (where, None)
        if key not in self._facts:
            if key[0] in self._unreachable:  # Each attempt can take ten seconds.
                raise self._unreachable[key[0]]
            try:
                self._facts[key] = where.facts()
            except HostUnreachableError as error:
                self._unreachable[key[0]] = error
                raise
        return self._facts[key]

    @property
    def unreachable(self) -> set[Host]:
        """The hosts at which `facts` could not log in."""
        return set(self._unreachable)

    def forget_facts(self) -> None:
        """Let `facts` ask the reachable hosts again."""
        self._facts.clear()

    def login_error(self, where: Node | Host) -> str:
        """Return why SSH could not read a host's `facts`, or ""."""
        try:
            self.facts(where)
        except HostUnreachableError as error:
            return str(error)
        return ""

    def can_reach(self, where: Node | Host) -> bool:
        """Return whether a host has no `login_error`."""
        return not self.login_error(where)

    def is_ours(self, authority: str) -> bool:
        """Return whether the text of a host's ca.crt is this cluster's."""
        return self.exists and authority.encode().strip() == self.pki.authority.certificate.strip()

    def folder(self, node: Node) -> Path:
        """Return the node's folder in the PKI directory."""
        return self.path / f"node-{node.id}"

    def new_master_key(self, node: Node) -> tuple[str, str]:
        """Return the `encryption_key` for a node without data, and a key for its `MASTER_KEY_FILE`. The first
        is "" for that file, which also stands in for a source that the host lacks.
        """
        source = str(own_settings.reveal(self.pki, self.settings_for(node)).get("encryption_key", ""))
        if not source and (kept := node.host.read(f"{node.service.secrets}/{MASTER_KEY_FILE}").strip()):
            return "", kept
        usable = source if node_folders.has_key_source(node.host, source) else ""
        if node.is_gateway:
            return usable, node_folders.gateway_key(self.folder(node))
        # A node that has rotated its key ahead of the others must not get theirs.
        others = [
            (each.host, each.service)
            for each in filter(self.can_reach, self.nodes())
            if each.place != node.place and self.is_ours(self.facts(each).node.authority)
            if not source or "encryption_key" in self.settings_for(each)
        ]
        return usable, node_folders.next_key(self.path, others)

    def _usable_settings(self, node: Node) -> dict[str, Any]:
        """Return the operator's settings for a node without data, except those with which it cannot start."""
        settings = own_settings.reveal(self.pki, self.settings_for(node))
        for name, path in list(own_settings.needed_paths(settings, node.service.data)):
            if not node.host.has_path(path) and not node.host.read(node.service.settings):
                settings.pop(name, None)
                self.report(
                    f"  warning: {node} lacks {path}, and does not get the setting {name}; "
                    "put that back, and run comity deploy configure"
                )
        if "charters" not in settings:
            settings.pop("charters_only", None)
        omitted = own_settings.NOT_RESTORED if self.task == "restore" else ()
        return {name: value for name, value in settings.items() if name not in omitted}

    def equip(self, node: Node) -> None:
        """Put the settings and the master key for a node without data into its folder."""
        settings = self._usable_settings(node)
        source, key = self.new_master_key(node)
        if not source and settings.pop("encryption_key", "") and not node.host.read(node.service.settings):
            self.report(
                f"  warning: {node} lacks the source of its encryption_key, and gets a key in "
                f"{node.service.secrets}/{MASTER_KEY_FILE}; to use another, rotate to it"
            )
        if node.is_gateway:
            settings[roles.GATEWAY_SETTING] = True
        node_folders.equip(self.pki, node.id, self.folder(node), settings, key)

    def install(self, node: Node, *, start: bool = True, join_token: str = "", as_is: bool = False) -> None:
        """Run this release's installer for the node's folder. It restarts a running node only if its ID or
        its join token changes. With `as_is`, the folder's settings and master key are known to be current.
        """
        if node.is_gateway:  # A new folder would get the servers' key, and send it along.
            node_folders.gateway_key(self.folder(node))
        node_folders.complete(self.pki, node.id, self.folder(node))
        if not as_is and not node.host.read(node.service.settings):
            self.equip(node)
        node.host.install(self.folder(node), start=start, join_token=join_token)

    def backup_target(self) -> str:
        """Return the present backup's URL, or else the one that the directory was created with, or ""."""
        present, own = self.description.backup if self.exists else None, backup.target_of(self.path)
        return present.target if present and present.target != adoption.public_url(own) else own

    def backup_host(self, nodes: Iterable[Node]) -> Host | None:
        """Return the backup's host: the recorded one, or else that of `nodes` on which it is installed."""
        if not self.logins.backup and self.backup_target():
            found = []
            for node in filter(self.can_reach, nodes):
                facts = self.facts(node).backup
                if facts.installed_id and self.is_ours(facts.authority):
                    found.append((not facts.is_active, node.host.destination))
            self.logins.backup = min(found, default=(False, ""))[1]
        return Host(self.logins.backup) if self.logins.backup else None

    def former_backup_hosts(self) -> list[Host]:
        """Return the hosts from which the backup is moving, or from which a move was interrupted."""
        hosts = {str(each): each for each in map(Host, self.logins.former_backups)}
        return [
            host
            for name, host in hosts.items()
            if not self.logins.backup or name != str(Host(self.logins.backup))
        ]

    def install_backup(
        self, host: Host, target: str = "", *, start: bool = True, options: bytes | None = None
    ) -> None:
        """Install the backup for the present nodes, wait for a recovery point, and then describe it.

        `options` replace the host's `BACKUP_OPTIONS_FILE`. A host without one gets that of the last host.
        """
        before, installed = self.backup_target(), host.read(f"{BACKUP_SERVICE.secrets}/backup.env")
        target, known = target or before, [each.target for each in self.description.backups]
        # Otherwise the host has a change that no description knows of, and the installer refuses to undo it.
        supersedes = target != before or adoption.public_url(backup.target_in(installed)) in known
        self.observe_members()
        self._write_backup_folder(target, installed if supersedes else "")
        try:
            self._deliver_backup(host, options, start=start)
        except BaseException:
            if before:
                self._write_backup_folder(before)
            else:
                (self.path / backup.FOLDER / "backup.env").unlink()
            raise
        described = self.description.with_backup(Backup(adoption.public_url(target), host.destination))
        self.description = described.changed(is_restoring=False)
        self.save()
        if start and (weakness := find_weakness(query_reports(self.cluster.statuses()))):
            self.report(f"  warning: {weakness.text}; {weakness.remedy}")

    def _write_backup_folder(self, target: str, superseded: str = "") -> None:
        backup.write_backup_folder(self.pki, target, {at.id: at.address for at in self.nodes()}, superseded)

    def _deliver_backup(self, host: Host, options: bytes | None, *, start: bool) -> None:
        copy, present = self.path / backup.FOLDER / OPTIONS_COPY, host.read(BACKUP_OPTIONS_FILE).encode()
        options = options or present or (copy.read_bytes() if copy.exists() else b"")
        options = backup_environment.without_ignored(options.decode(errors="replace"), "").encode()
        if options != present:
            host.run('if systemctl is-active --quiet "$1"; then systemctl stop "$1"; fi', BACKUP_SERVICE.name)
            host.write(BACKUP_OPTIONS_FILE, options)
        host.install(self.path / backup.FOLDER, start=start)
        if start:
            self.cluster.wait_for_recovery_point(lambda: host.failure_of(BACKUP_SERVICE))
        if options:
            replace_file(copy, options)

    def fetch_backup_options(self, host: Host) -> None:
        """Keep a host's `BACKUP_OPTIONS_FILE` for the backup's next host."""
        if (options := host.read(BACKUP_OPTIONS_FILE)) and self.backup_target():
            replace_file(self.path / backup.FOLDER / OPTIONS_COPY, options.encode())


def failure_among(nodes: Iterable[Node]) -> str:
    """Return why one of the nodes is not running, or "". This is a `watch` for the waits of `Cluster`."""
    return next(filter(None, (node.host.failure_of(node.service) for node in nodes)), "")
