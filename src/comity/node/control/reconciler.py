"""Reconciles this node with the catalogue, and reports its state to the controller.

The locally applied catalogue decides which keyspaces exist. The reconciler creates, updates and drops local
replicas to match it, and confirms a version to the leader once no request from an older version is in flight.
After a start, the node serves no catalogue keyspace until it has applied everything committed before.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain

from comity.keyspaces import catalogue as definition
from comity.keyspaces.catalogue import ACTIVE, DEFAULT, Catalogue, GroupSpec, Migration
from comity.keyspaces.config_history import effective_settings
from comity.keyspaces.migrations import COPYING, FROZEN, METADATA_SHARDS
from comity.keyspaces.options import AnyProtocol, has_managed_membership, is_settled, one_replica_suffices
from comity.node.auth.acl import AccessControl
from comity.node.control.acl_lease import AclLease
from comity.node.control.cluster_key import ClusterKey
from comity.node.control.cluster_version import ClusterVersion
from comity.node.control.controller import Controller
from comity.node.control.heartbeats import NodeHeartbeats
from comity.node.control.identities import DirectoryIdentities
from comity.node.control.memory_limits import MemoryLimits
from comity.node.control.metadata_group import ControlGroup
from comity.node.control.migration.keyed_source import DirtyKeyFeeds
from comity.node.control.migration.worker import MigrationWorkers
from comity.node.control.rebalancer import LoadMeter
from comity.node.control.reconfiguration import follow
from comity.node.control.static_keyspaces import StaticKeyspaces
from comity.node.dispatch.admission import Admission
from comity.node.groups.base import ActiveGroup, GroupHandle
from comity.node.groups.factory import ReplicaFactory
from comity.node.groups.peers import Peers
from comity.node.groups.router import STARTING
from comity.node.groups.sharded import ShardedKeyspace
from comity.node.runtime import messages
from comity.node.runtime.config import MILLISECOND_NS, HostConfig
from comity.node.runtime.context import NodeContext
from comity.node.runtime.errors import NO_MEMBER
from comity.node.runtime.timers import TimerId
from comity.node.storage.health import DiskHealth
from comity.placement import UNLABELLED, Shards
from comity.replica import NEVER, AddMember, Members, Operation, Outcome, ReadAt, RemoveMember, ReplaceMembers

REPORT_NS = 200 * MILLISECOND_NS
LOOK_AGAIN_NS = 5000 * MILLISECOND_NS
"""How often all locally led groups are compared with their views, even without a catalogue change."""
ASK_AGAIN_NS = 100 * MILLISECOND_NS
STEADY_NS = 10_000 * MILLISECOND_NS
"""A peer must have been connected for this long before leadership is transferred to it."""


@dataclass(eq=False)
class CatalogueReconciler:
    """Makes this node's replicas and routing match the catalogue, and drives the other control components."""

    context: NodeContext
    config: HostConfig
    protocols: Mapping[str, AnyProtocol]
    control: ControlGroup
    holdings: ReplicaFactory
    peers: Peers
    disk: DiskHealth
    access: AccessControl
    seed: int
    admission: Admission
    cpu_time_ns: Callable[[], int]
    """Returns the CPU time that this process has used."""
    on_keys_moved: Callable[[int], None]
    """Called with the number of each group whose keys may now belong to another group."""

    def __post_init__(self) -> None:
        context, control = self.context, self.control
        self.directory = directory = self.holdings.directory
        self.governor = Controller(context, control, self.protocols, directory, self.peers, self.seed)
        self.effort = LoadMeter(context, directory, self.cpu_time_ns)
        self.givers = DirtyKeyFeeds(context, directory)
        self.memory = MemoryLimits(context, directory)
        self.drivers = MigrationWorkers(context, directory, self._report_now, self.givers)
        settings = {wish.name: wish for wish in self.config.wanted}
        self.configured = StaticKeyspaces(
            context, control, self.protocols, settings, self.governor.nodes, self.admission
        )
        self.liveness = NodeHeartbeats(context, directory, self.peers)
        self.secret = ClusterKey(context, control, self.config.cluster_key)
        self.identities = DirectoryIdentities(context, control, self.peers)
        self.trust = AclLease(context, control, self.access)
        self.format = ClusterVersion(context, control, self.disk.journal, self.peers)
        self.confirmed = 0
        """The newest catalogue version for which no request from an older version is still in flight here."""
        self._from_the_start = [served for served in directory.replicas.values() if served.number]
        self._adopted_ns = 0
        self._reader = definition.CatalogueDecoder()
        self._touched: set[int] = set()
        """The IDs of the groups that changed since the last confirmed catalogue version."""
        self._look_ns = 0
        self._member = True
        self._members = Members(())
        self._ready_at = -1
        self._asked = 0
        self._ask_ns = NEVER
        self._report_ns = NEVER
        self._reported = 0
        self._sequence = 0
        self.context.timers.register_computed(TimerId.CATALOGUE, self.wake, self._deadline_ns)

    # -- becoming ready

    def start(self) -> None:
        """Adopt the catalogue stored on disk, then find out how far the metadata log is committed."""
        if self.config.charters_only:
            # Users are stored in the catalogue, and this node has none.
            self.access.adopt({b"default": b"off"})
            return
        self.adopt()
        self._ask()

    def _ask(self) -> None:
        """Request a read index from the metadata group. The node is ready once it has applied that index."""
        default, now = self.directory.default, self.context.now_ns
        self._asked = self.context.request()
        self.context.timers.invalidate(TimerId.CATALOGUE)
        self._ask_ns = now + 10 * ASK_AGAIN_NS
        default.core_callbacks[self._asked] = self._answered
        default.core.read(now, self._asked)
        self.context.stirred[default.key] = None

    def _answered(self, outcome: Outcome) -> None:
        self.context.timers.invalidate(TimerId.CATALOGUE)
        if isinstance(outcome, ReadAt):
            self._ready_at = outcome.index
            self._ask_ns = NEVER
        else:
            self._ask_ns = self.context.now_ns + ASK_AGAIN_NS

    # -- adopting

    def consider(self) -> None:
        """Adopt a newly applied catalogue, update readiness, and confirm the version if possible. Call once
        per turn.
        """
        if self.config.charters_only:
            return
        machine = self.directory.default.machine
        if machine.catalogue[0] != self.control.version:
            self.adopt()
        if not self.control.ready and 0 <= self._ready_at <= machine.applied:
            self.control.ready = True
            self.context.timers.invalidate(TimerId.CATALOGUE)
            first = definition.FIRST_GROUP_ID
            self.holdings.clear_leftovers(range(first, first + self.control.catalogue.numbers))
            self.configured.settle()
            self._reopen(self.control.catalogue.keyspaces.values())
        self.trust.consider()
        if self.confirmed < self.control.version and self._quiet():
            self.confirmed = self.control.version
            self._touched.clear()
            self._report_now()
        self._go_on()

    def _go_on(self) -> None:
        """Advance the components that have unfinished work."""
        if self.control.waiting:
            self.control.answer_waiting(self.governor.unconfirmed)
        if not self.secret.told:
            self.secret.consider()
        if not self.format.latest:
            self.format.consider()
        if self.identities.pending:
            self.identities.consider()
        if self.configured.missing:
            self.configured.consider()

    def _deadline_ns(self) -> int:
        """Return the earliest deadline of the reconciler and its parts."""
        if self.config.charters_only:
            return NEVER
        due = min(
            self._ask_ns,
            self._report_ns,
            self.trust.due_ns,
            self.governor.due_ns,
            self.liveness.due_ns,
            self.memory.due_ns,
        )
        if not (
            self.drivers.drivers
            or self.control.waiting
            or self.secret.pending
            or not self.format.latest
            or self.configured.missing
        ):
            return due
        # The deadlines of work in progress depend on leadership and on peers, which report no changes.
        self.context.timers.invalidate(TimerId.CATALOGUE)
        if self.drivers.drivers:
            due = min(due, self.drivers.due_ns)
        if self.control.waiting:
            due = min(due, self.control.due_ns)
        if not self.secret.told:
            due = min(due, self.secret.due_ns)
        if not self.format.latest:
            due = min(due, self.format.due_ns)
        if self.configured.missing:
            due = min(due, self.configured.due_ns)
        return due

    def wake(self) -> None:
        """Run the timers of all control components that are due."""
        now = self.context.now_ns
        if now >= self.liveness.due_ns:
            self.liveness.wake()
        if now >= self.drivers.due_ns:
            self.drivers.wake()
        if now >= self.memory.due_ns:
            self.memory.wake(now, self.peers.up)
        self.trust.wake()
        if now >= self._ask_ns:
            self.directory.default.core_callbacks.pop(self._asked, None)
            self._ask()
        if now >= self._report_ns:
            if not self._member:
                self.directory.hand_over()  # A removed node gets no more views, so it must not lead.
            self._follow_views()
            self._report()
        self.governor.wake(now)
        self._go_on()

    def _quiet(self) -> bool:
        """Return whether the changed groups have answered every request that predates the current
        catalogue.
        """
        asked: list[ActiveGroup] = [self.directory.default]
        for number in self._touched:
            asked += self.directory.handles_of(number)
        return all(served.oldest_ns() > self._adopted_ns for served in asked)

    def adopt(self) -> None:
        """Reconcile this node with the catalogue that its metadata replica has applied, if that is new."""
        version, data = self.directory.default.machine.catalogue
        if version == self.control.version:
            return
        self.context.timers.invalidate(TimerId.CATALOGUE)
        catalogue, changed = self._reader.read(data)
        for served in self.directory.chartered.values():
            if catalogue.names_group(served.number):
                self.context.fail(
                    f"the metadata group tried to change the Byzantine keyspace {served.name}, which "
                    "only its charter may change"
                )
                return
        before, self.control.catalogue = self.control.catalogue, catalogue
        self.control.version = self.context.version = version
        self.format.adopt()
        self._adopted_ns = self.context.now_ns
        self.trust.adopted()
        self.identities.adopt()
        self.peers.place(self.control.catalogue.machines)
        if not self._from_the_start:
            everyone = [keyspace.view.everyone() for keyspace in self.control.catalogue.keyspaces.values()]
            near = chain.from_iterable(nodes for nodes in everyone if self.context.node in nodes)
            self.liveness.place(frozenset(near))
        if self.context.settings.adopt(effective_settings(catalogue, self.context.node)):
            self.context.stirred.update(dict.fromkeys(self.directory.replicas))
        keyspaces, old = self.control.catalogue.keyspaces, before.keyspaces
        gone = old.keys() - keyspaces.keys()
        leaving = [
            old[name]
            for name in sorted(gone | old.keys() & {each.name for each in changed})
            if name not in keyspaces or keyspaces[name].number != old[name].number
        ]
        for move in self.control.catalogue.migrations.values():
            if self.context.node in move.absent:
                self._stand_aside(move)
        for keyspace in changed:
            self._bring_in_line(keyspace)
        if self.control.ready:
            self.configured.settle()
        if changed or gone or _places(before) != _places(self.control.catalogue):
            self._reopen(changed)
        stages = {source: move.stage for move in catalogue.migrations.values() for source in move.sources}
        for number, replica in self.directory.replicas.items():
            if stages.get(number, COPYING) == COPYING and all(group.number != number for group in leaving):
                replica.set_catalogue_version(version, leaving=number in stages)
        self._recall(before)
        self.drivers.adopt(self.control.catalogue)
        for group in leaving:
            if group.name not in keyspaces:
                self.control.unsettled.pop(group.name, None)
            self.holdings.drop(group.number)
        self.memory.adopt(catalogue)
        self.holdings.clients.held.release()
        self.peers.deliver_early(definition.FIRST_GROUP_ID + self.control.catalogue.numbers - 1)
        if before is definition.EMPTY:
            self.peers.members_changed()  # The stored catalogue may name other members.
        self.context.note("catalogue adopted", version=version, keyspaces=len(keyspaces))
        urgent = any(
            len(move.workers) < len(move.sources) for move in self.control.catalogue.migrations.values()
        )
        self._report_ns = self.context.now_ns + (0 if urgent else REPORT_NS)
        self.governor.catalogue_changed()

    def _stand_aside(self, move: Migration) -> None:
        """Fail pending requests to the leaderless sources of a migration that were frozen without
        this node.
        """
        for source in move.sources:
            for served in self.directory.handles_of(source):
                if served.number and not served.has_log:
                    served.fail_pending()

    def _recall(self, before: Catalogue) -> None:
        """Reroute the unsent requests of groups that were frozen, unfrozen or lost keys since catalogue
        `before`.
        """
        for number in sorted(_losing(before, self.control.catalogue)):
            self._touched.add(number)
            for served in self.directory.handles_of(number):
                served.requeue_unsent()
                served.close(served.closed_reason)
            self.on_keys_moved(number)

    def _bring_in_line(self, keyspace: GroupSpec) -> None:
        """Create or update the local replica or proxy of one group, so that it matches its definition."""
        if keyspace.replication not in self.protocols:
            self.holdings.mark_unsupported(keyspace)
            return
        node, number = self.context.node, keyspace.number
        here = node in keyspace.view.everyone()
        served = self.directory.replicas.get(number)
        # A replica with stored data is kept for as long as its group exists, even outside the view. Its log
        # still needs compaction, and its votes must be remembered in case it rejoins.
        fresh = served is None and number not in self.directory.remotes
        if served is None and (
            here or node in keyspace.nodes or (fresh and self.holdings.has_stored(number))
        ):
            served = self.holdings.create(keyspace)
        elif served is not None and served.view is not None and served.view.epoch < keyspace.view.epoch:
            served.apply_view(keyspace.view)
        if served is not None and not served.uses_views:
            # A learner cannot serve clients yet, and an outgoing log replica should no longer serve them.
            here = node in (*keyspace.view.nodes, *(keyspace.view.outgoing if served.keyed else ()))
        if served is not None and served.is_leader and keyspace.nodes[0] != node:
            self._look_ns = 0  # Another node is the preferred leader, see `follow_view`.
        if served is not None and here:
            self.holdings.serve_locally(served)
        else:
            self.holdings.serve_by_proxy(keyspace)
        self._touched.add(number)
        if is_settled(self.protocols[keyspace.replication], keyspace):
            self.control.unsettled.pop(keyspace.name, None)
        else:
            self.control.unsettled[keyspace.name] = keyspace
        for group in self.directory.handles_of(number):
            if group.level != keyspace.level:
                # Client-side caches may be staler than the new level allows.
                self.context.changes.invalidate_all()
            group.level = keyspace.level
            group.min_read_tokens = keyspace.floor
            group.configure(keyspace.options, len(keyspace.nodes))

    def members_changed(self) -> None:
        """Handle a cluster membership change. A removed node gets no catalogue updates, so it stops
        serving.
        """
        node, members = self.context.node, self.directory.default.core.members
        member = node in members.everyone()
        if members != self._members:
            self._members, self._look_ns = members, 0
        if member != self._member:
            self._member = member
            self._reopen(self.control.catalogue.keyspaces.values())

    def objection(self, operation: Operation) -> str:
        """Return why a membership change must be rejected, or an empty string if it is safe.

        A node cannot be added if it lacks a required join token or has lost acknowledged data. A healthy node
        cannot be removed if a group would be left with too few healthy replicas.
        """
        if isinstance(operation, AddMember):
            node, catalogue = operation.member.node, self.control.catalogue
            known = node in self.directory.default.core.members.everyone() or node in catalogue.join_tokens
            if catalogue.acl_enforced and not known:
                return (
                    f"node {node} has no join token: create one with `comity member add` or "
                    f"COMITY.TOKEN INVITE {node}"
                )
            return self.peers.lost_data.get(node, "")
        if isinstance(operation, RemoveMember):
            leaving: tuple[int, ...] = (operation.node,)
        elif isinstance(operation, ReplaceMembers):
            everyone = self.directory.default.core.members.everyone()
            leaving = tuple(node for node in everyone if node not in operation.voters)
        else:
            return ""
        for keyspace in self.control.catalogue.keyspaces.values():
            reason = self._needed(keyspace, leaving)
            if reason:
                return reason
        return ""

    def _needed(self, keyspace: GroupSpec, leaving: Sequence[int]) -> str:
        """Return why a group still needs a healthy node in `leaving`, or an empty string if it does not."""
        view, owner = keyspace.view, keyspace.keyspace
        protocol = self.directory.serving(keyspace.number).protocol
        working = self.peers.up | {self.context.node}
        if not any(node in working for node in leaving if node in (*view.nodes, *view.outgoing)):
            return ""
        if not has_managed_membership(protocol) and (view.joining or view.outgoing):
            return (
                f"keyspace '{owner}' is migrating and needs its current replicas: try again when "
                f"KEYSPACE INFO {owner} shows no joining or outgoing nodes"
            )
        members = self.directory.default.core.members.everyone()
        for nodes in (view.nodes, view.outgoing):
            # Removed and unreachable nodes do not count towards a quorum.
            staying = [node for node in nodes if node in working and node in members and node not in leaving]
            enough = bool(staying) if one_replica_suffices(protocol) else 2 * len(staying) > len(nodes)
            if nodes and not enough and any(node in leaving for node in nodes):
                holders = ", ".join(map(str, nodes))
                return (
                    f"keyspace '{owner}' has replicas on nodes {holders}, and too few healthy ones "
                    f"would remain: add replicas first (KEYSPACE ALTER {owner} REPLICAS), or drop it"
                )
        return ""

    def _reopen(self, keyspaces: Iterable[GroupSpec]) -> None:
        """Open or close the given groups for clients, and rebuild the routing table from the catalogue."""
        for keyspace in keyspaces:
            for served in self.directory.handles_of(keyspace.number):
                served.close(self._closed(keyspace))
        self.directory.unknown.close(
            self.configured.closed if self.control.ready and self.configured.missing else STARTING
        )
        catalogue = self.control.catalogue
        placed = {DEFAULT: METADATA_SHARDS, **catalogue.shard_maps()}
        places = {name.encode(): self._place(name, shards) for name, shards in placed.items()}
        for name, move in catalogue.migrations.items():
            if move.stage == FROZEN and name not in placed:
                places[name.encode()] = self.directory.migrating
        places |= {served.name.encode(): served for served in self._from_the_start}
        rest = places.pop(DEFAULT.encode())
        self.directory.leaving = {number for number, _ in _left(catalogue)}
        self.holdings.set_owners(places, rest, self.control.ready, self.configured.missing)
        arriving = {target for move in catalogue.migrations.values() for target in move.targets}
        for log in self.directory.logs():
            log.set_notifications(log.number not in arriving)

    def _place(self, name: str, shards: Shards) -> GroupHandle:
        """Return the handle to which the router sends the keys of a keyspace."""
        move, held = self.control.catalogue.migrations.get(name), self.directory.migrating
        sealed = move.sources if move is not None and move.stage == FROZEN else ()
        groups = [held if number in sealed else self.directory.serving(number) for number in shards.groups]
        if len(set(groups)) == 1:
            return groups[0]
        known = self.directory.default_owner if name == DEFAULT else self.directory.owners.get(name.encode())
        if isinstance(known, ShardedKeyspace) and known.parts == (shards, groups):
            return known
        for group in groups:
            group.is_leaderless_shard = not group.has_log
        return ShardedKeyspace(self.context, name, shards, groups)

    def _closed(self, keyspace: GroupSpec) -> str:
        """Return the error with which a group rejects commands, or an empty string if it is open."""
        if not self.control.ready:
            return STARTING
        if not self._member:
            return NO_MEMBER[1:-2].decode()
        if keyspace.state != ACTIVE:
            return (
                f"TRYAGAIN keyspace '{keyspace.keyspace}' is being created or dropped by an earlier version"
            )
        return ""

    def _follow_views(self) -> None:
        """Move each locally led group that manages its own membership one step towards its view."""
        if not self.control.ready:
            return
        control, now = self.control, self.context.now_ns
        all_of_them = now >= self._look_ns
        if all_of_them:
            self._look_ns = now + LOOK_AGAIN_NS
        steady = {node for node in self.peers.up if now - self.peers.since_ns[node] > STEADY_NS}
        for keyspace in (control.catalogue.keyspaces if all_of_them else control.unsettled).values():
            served = self.directory.replicas.get(keyspace.number)
            if served is not None and served.has_log and not served.uses_views:
                follow(served, keyspace, self.control.members, steady)

    # -- reporting

    def _report_now(self) -> None:
        self._report_ns = self.context.now_ns
        self.context.timers.invalidate(TimerId.CATALOGUE)

    def _report(self) -> None:
        """Send this node's report to the metadata leader, and schedule the next one."""
        catalogue = self.control.catalogue
        known = catalogue.machines.get(self.context.node, UNLABELLED) == self.config.machine
        self._report_ns = self.context.now_ns + REPORT_NS if self.control.governed or not known else NEVER
        self._sequence += 1
        now = self.context.now_ns
        report = messages.NodeReport(
            self.confirmed,
            self._positions(),
            self.context.incarnation,
            self._sequence,
            self.disk.fsync_ns,
            {peer: now - heard_ns for peer, heard_ns in sorted(self.peers.heard_ns.items())},
            self.drivers.progress(catalogue) if catalogue.migrations else {},
            self.config.machine,
            self.effort.tell(),
            self._behind(),
        )
        leader = self.directory.default.core.leader
        if leader == self.context.node:
            self.governor.heard(leader, report)
        elif leader:
            self.context.send(leader, 0, messages.KIND_REPORT, messages.encode(report))
        if self.confirmed != self._reported or not leader:
            self._reported = self.confirmed if leader else -1
            self._report_ns = self.context.now_ns + REPORT_NS

    def _behind(self) -> tuple[int, ...]:
        """Return the IDs of the unsettled groups whose local replica has a large apply backlog."""
        replicas = (self.directory.replicas.get(each.number) for each in self.control.unsettled.values())
        return tuple([served.number for served in replicas if served is not None and served.lags])

    def _positions(self) -> dict[int, messages.Position]:
        """Return the position of the local replica of each unsettled group."""
        positions = {}
        for keyspace in self.control.unsettled.values():
            number, view = keyspace.number, keyspace.view
            served = self.directory.replicas.get(number)
            if served is None:
                continue
            if served.keyed:
                positions[number] = messages.Position(
                    served.core.current.epoch, served.core.settled, (), (0, 0)
                )
                continue
            core = served.core
            if served.view is not None:
                positions[number] = messages.Position(served.view.epoch, 0, core.caught_up, core.position)
            elif served.is_leader:
                followed = core.steady and core.members.voters == tuple(sorted(view.nodes))
                settled = view.epoch if followed else 0
                positions[number] = messages.Position(view.epoch, settled, core.caught_up, (0, 0))
        return positions


def _places(catalogue: Catalogue) -> object:
    """Return the parts of a catalogue that determine key routing, for comparison."""
    return catalogue.shard_maps(), catalogue.dropped_with_keys, _left(catalogue)


def _losing(before: Catalogue, now: Catalogue) -> set[int]:
    """Return the groups whose key ownership may differ between two catalogues, which need not be
    consecutive.
    """
    numbers = {number for number, _ in _left(before).symmetric_difference(_left(now))}
    had, have = ({DEFAULT: METADATA_SHARDS, **catalogue.shard_maps()} for catalogue in (before, now))
    for name in had.keys() | have.keys():
        if had.get(name) != have.get(name):
            numbers.update((had.get(name) or had[DEFAULT]).groups)
    return numbers


def _left(catalogue: Catalogue) -> set[tuple[int, int]]:
    """Return the migration sources that are frozen or cut over, each with the version at which that stage
    began.
    """
    return {
        (source, move.since)
        for move in catalogue.migrations.values()
        if move.stage != COPYING
        for source in move.sources
    }
