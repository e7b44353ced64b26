"""The node's readiness check, and the data that `comity status` shows."""

from dataclasses import dataclass
from typing import Any

from comity.formats import phrases
from comity.keyspaces import databases, gateways, progress
from comity.node.auth.acl import DEFAULT_USER_NAME, AccessControl
from comity.node.clients.audit import AuditTrail
from comity.node.clients.manager import ClientManager
from comity.node.control.auto_finalize import AutoFinalize
from comity.node.control.disk_stalls import DiskStalls
from comity.node.control.outdated_users import nodes_with_outdated_users
from comity.node.control.reconciler import CatalogueReconciler
from comity.node.groups.peers import Peers
from comity.node.groups.processes.exchange import Exchange
from comity.node.groups.router import KeyRouter
from comity.node.repair.coordinator import Repairs
from comity.node.runtime.config import HostConfig
from comity.node.runtime.context import NodeContext
from comity.node.runtime.own_state import Standing
from comity.node.status.integrity import IntegrityReport
from comity.node.status.quorum import quorum_loss
from comity.node.status.readiness import Readiness
from comity.node.storage.health import DiskHealth
from comity.node.storage.wal import WriteAheadLog
from comity.observe.status import Addresses, CatalogueStatus, JournalStatus, Status
from comity.security.rights import is_open
from comity.units import SECOND_NS

SHOWN_STALL_NS = 5 * SECOND_NS
"""How long the status lists a node's disk stall after its last notice."""
SHOWN_COPY_NS = 24 * 3600 * SECOND_NS
"""How long the status lists a member that was accepted on an old copy of its data directory."""


@dataclass(eq=False)
class LocalStatus:
    """Reports the health and status of this node's components."""

    context: NodeContext
    config: HostConfig
    wal: WriteAheadLog
    router: KeyRouter
    clients: ClientManager
    peers: Peers
    disk: DiskHealth
    access: AccessControl
    audit: AuditTrail
    reconciler: CatalogueReconciler
    integrity: IntegrityReport
    stalls: DiskStalls
    repairs: Repairs
    readiness: Readiness
    exchange: Exchange | None
    auto_finalize: AutoFinalize

    @property
    def is_insecure(self) -> bool:
        """Whether the operator has declared the node insecure, and its default user has full access without a
        password.
        """
        default = self.access.users[DEFAULT_USER_NAME]
        return self.config.insecure and default.unrestricted and default.user.nopass

    def is_open(self) -> bool:
        """Return whether the node has TLS and no --insecure, but admits clients without a login."""
        return (
            self.config.has_tls
            and not self.config.insecure
            and is_open(self.access.users[DEFAULT_USER_NAME].user)
        )

    def health(self) -> tuple[bool, str]:
        """Return whether this node can serve every keyspace, and a message that explains its state."""
        reason = self._unready_reason()
        if not reason:
            return (
                True,
                "ready; insecure: anyone who can reach a port has full access"
                if self.is_insecure
                else "ready",
            )
        rejection = self.peers.handshake_rejection_message()
        return False, f"{reason}; {rejection}" if rejection else reason

    def _unready_reason(self) -> str:
        if fatal := self.context.fatal_error:
            return f"stopped: {fatal}"
        if stall := self.stalls.unready_reason:
            return stall
        if self.context.own_state.standing is Standing.EMPTY:
            return "the data directory is empty"
        if not self.context.serving:
            return "starting: the write-ahead log is not open yet"
        if self.context.formation_wait:
            return f"starting: {self.context.formation_wait}"
        if self.context.stopping:
            return "stopping"
        if self.context.own_state.is_out_as_copy:
            return "the data directory is outdated"
        if self.config.is_stopped_for_repair:
            return self.repairs.describe()
        if self.config.charters_only:
            return "this node serves only signed requests for Byzantine keyspaces"
        if self.peers.removed:
            return f"{phrases.NOT_A_MEMBER}: it was removed, or is still being added"
        if self.audit.write_error:
            return f"the audit log cannot be written: {self.audit.write_error}"
        for group in self.router.replicas.values():
            reason = group.health() if group.number not in self.router.proxies else ""
            if reason:
                return f"keyspace {group.keyspace_name} {reason}"
        if not self.reconciler.metadata.ready:
            if applied := self.router.default.machine.applied:
                return (
                    f"catching up: at log entry {applied:,}, and the list of keyspaces is not confirmed yet"
                )
            return "starting: this node has not loaded the list of keyspaces yet"
        if self.access.lacks_first_lease:
            return "starting: this node has not confirmed its users with the cluster yet"
        return (
            ""
            if self.reconciler.cluster_version.is_negotiated()
            else "starting: the nodes are negotiating the cluster format version"
        )

    def status(self) -> dict[str, Any]:
        """Return the node's status as JSON-compatible data, for /status and COMITY.STATUS."""
        groups = {group.name: group.status() for group in self.router.replicas.values()}
        elsewhere = {remote.name: remote.status() for remote in self.router.proxies.values()}
        return self._without_groups().to_json(groups, elsewhere)

    def _without_groups(self) -> Status:
        healthy, text = self.health()
        context, config, wal = self.context, self.config, self.wal
        catalogue = self.reconciler.metadata.catalogue
        declared = [name.decode() for name in self.reconciler.static_keyspaces.missing_keyspaces]
        gate: dict[str, Any] = self.access.gate.status(context.wall_ms)
        gate["standby_shortfall"] = self.access.gate.state.shortfall or None
        return Status(
            node=config.node,
            cluster=config.cluster,
            identity=min(catalogue.directories.values(), default=""),
            version=config.version,
            incarnation=context.start_count,
            uptime_s=(context.now_ns - context.started_ns) // 1_000_000_000,
            format=context.format,
            newest_format=config.formats.newest,
            upgrade=self.auto_finalize.status(),
            ready=healthy,
            health=text,
            availability=self.readiness.availability(),
            failing_tasks=context.events.failing_tasks.report(context.now_ns),
            quorum_lost=quorum_loss(config.node, self.reconciler.metadata.members, self.peers),
            accepted_copies=sorted(
                node
                for node, at_ns in self.peers.directories.accepted_copies_ns.items()
                if context.now_ns - at_ns < SHOWN_COPY_NS
            ),
            lacking=sorted(set(self.router.unsupported.values())),
            insecure=self.is_insecure,
            open_access=self.is_open(),
            outdated_users=nodes_with_outdated_users(catalogue),
            encrypted=wal.cipher is not None,
            python=config.python or None,
            master_key=config.master_key_place or None,
            needs_join_token=catalogue.acl_enforced,
            gateways=self.reconciler.metadata.gateways,
            gateways_hold_data=gateways.hold_data(catalogue),
            isolation_obstacle=gateways.isolation_obstacle(catalogue),
            stopping=context.stopping,
            links={peer: peer in self.peers.up for peer in sorted(self.peers.links)},
            addresses={node: Addresses(**each) for node, each in self.peers.addresses().items()},
            other_processes=self.exchange.status() if self.exchange else None,
            databases=databases.numbers_by_keyspace(catalogue),
            catalogue=CatalogueStatus(
                version=catalogue.version,
                confirmed=self.reconciler.confirmed_version,
                settings=self.reconciler.static_keyspaces.status(),
                changes=progress.unfinished_changes(catalogue, declared),
                cancelled=progress.cancelled_changes(catalogue),
                placing=self.reconciler.controller.is_placing,
            ),
            connections=len(self.clients.connections),
            commands=self.clients.command_index.total_calls(),
            disk=self.disk.write_rejection_reason or "ok",
            **gate,
            disk_stalls={node: stall.text for node, stall in self.stalls.recent(SHOWN_STALL_NS).items()},
            integrity=self.integrity.status(),
            journal=JournalStatus(
                segments=wal.segment_count,
                bytes=wal.size,
                frames=wal.frames_written,
                recovered_frames=wal.frames_recovered,
            ),
            store=self.router.default.machine.stats(),
        )
