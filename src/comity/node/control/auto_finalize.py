"""Finalizes an upgrade once all members have run the new release for a day (decision 12).

Every node adds up the short steps of its monotonic clock during which it saw all members on the new release.
The metadata leader adds its sum to the catalogue every few minutes. So neither a wall clock nor a pause
counts, a new leader continues the count, and a restart loses only the part that was not stored yet.

An earlier release does not report that it has run, and may have been the only one running. Its start shows
afterwards as a gap in the member's start counts, and any such gap discards the running time.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.gateways import STARTS_PER_DIRECTORY
from comity.keyspaces.upgrades import UNKNOWN_STANDBY, RunningTime, UpgradeState, state_of, with_state
from comity.keyspaces.write_state import state_of as write_state_of
from comity.node.auth.acl import AccessControl
from comity.node.control.cluster_version import ClusterVersion
from comity.node.control.metadata_group import MetadataGroup
from comity.node.control.shared_format import STORE_INTERVAL_S
from comity.node.groups.peers import Peers
from comity.node.runtime.context import NodeContext
from comity.observe.status import UpgradeStatus
from comity.units import DAY_S, SECOND_NS

WAIT_S = DAY_S
MAX_STEP_NS = 10 * SECOND_NS
"""After a longer time between two ticks, the process or its machine was paused, and that does not count."""


class Readers(NamedTuple):
    """What a node knows of the processes that read its log, and so must understand its format."""

    backup_obstacle: str = ""
    """How the backup keeps the upgrade from being finalized, or ""."""
    has_standby: bool = False
    """Whether the backup runs with `--for-standby`."""
    has_old_export: bool = False
    """Whether an earlier release is exporting or following the cluster. Both look alike."""


@dataclass(eq=False)
class AutoFinalize:
    """Counts the running time of an upgrade, and on the metadata leader stores it and finalizes."""

    context: NodeContext
    metadata: MetadataGroup
    peers: Peers
    version: ClusterVersion
    readers: Callable[[], Readers]
    access: AccessControl
    _ticked_ns: int = 0
    _unstored_ns: int = 0
    _basis: object = None
    """The `_basis_of` the state to which `_unstored_ns` adds."""
    _old_export_ns: int = 0
    """For how long `Readers.has_old_export` has been true."""
    _is_proposing: bool = False

    @property
    def _is_pending(self) -> bool:
        return self.context.format < self.version.newest_format and self.metadata.ready

    def tick(self) -> None:
        """Count the time since the last call, and propose what is due. Call every few seconds."""
        if not self._is_pending or self.context.is_disposable:
            return
        step_ns, self._ticked_ns = self.context.now_ns - self._ticked_ns, self.context.now_ns
        step_ns = step_ns if step_ns <= MAX_STEP_NS else 0
        self.version.stores.tick(self.metadata.catalogue)
        state = state_of(self.metadata.catalogue)
        basis = self._basis_of(state)
        self._unstored_ns = self._unstored_ns + step_ns if basis and basis == self._basis else 0
        self._basis = basis
        self._old_export_ns = self._old_export_ns + step_ns if self.readers().has_old_export else 0
        if not self.metadata.is_leader or self._is_proposing:
            return
        if (wanted := self._next_state(state)) != state:
            if self._stored_s(wanted) > self._stored_s(state):
                self._basis, self._unstored_ns = self._basis_of(wanted), 0
            self._propose(state, partial(with_state, state=wanted))
        elif self._unstored_ns and self._stored_s(state) >= WAIT_S and not self._obstacle(state):
            self._propose(state, self.version.finalized_catalogue)

    def _basis_of(self, state: UpgradeState) -> object:
        """Return what must stay the same for a step to count, or None if no time counts at present."""
        if state.is_held or self._member_obstacle():
            return None
        return state.running_time, state.restarted_at, self._start_counts()

    def _propose(self, before: UpgradeState, edit: Callable[[Catalogue], Catalogue]) -> None:
        """Apply `edit`, unless a hold or another change of the upgrade's state comes first."""

        def is_over(catalogue: Catalogue) -> bool:
            return catalogue.format >= self.version.newest_format or state_of(catalogue) != before

        def done(_: bytes) -> None:
            self._is_proposing = False

        self._is_proposing = True
        self.metadata.change(lambda now: now if is_over(now) else edit(now), "the upgrade", is_over, done)

    def _next_state(self, state: UpgradeState) -> UpgradeState:
        """Return the state that should be stored."""
        stored, starts = state.running_time, self._start_counts()
        if stored is not None and not self._has_continued(stored, starts):
            return replace(state, running_time=None)
        seconds, unstored_s = self._stored_s(state), self._unstored_ns // SECOND_NS
        if seconds < WAIT_S and (unstored_s >= STORE_INTERVAL_S or seconds + unstored_s >= WAIT_S):
            seconds += unstored_s
        if not seconds:
            return state
        known = stored.start_counts if stored else {}
        members = self.metadata.members.everyone()
        starts = {node: max(starts.get(node, 0), known.get(node, 0)) for node in members}
        # A standby that has shown itself is awaited even if its follower or the backup stops for a while.
        is_followed = self._old_export_ns >= STORE_INTERVAL_S * SECOND_NS or self._lacks_standby(state)
        return replace(
            state,
            running_time=RunningTime(self.version.newest_format, seconds, starts),
            standbys=state.standbys | {UNKNOWN_STANDBY: 0} if is_followed else state.standbys,
        )

    def _stored_s(self, state: UpgradeState) -> int:
        return state.running_time.seconds if state.running_time else 0

    def _start_counts(self) -> dict[int, int]:
        """Return the start count of this node, and of each member to which it is connected."""
        shown, members = self.peers.directories.last_shown, self.metadata.members.everyone()
        found = {node: shown[node].start_count for node in members if node in self.peers.up and node in shown}
        return found | {self.context.node: self.context.start_count}

    def _has_continued(self, stored: RunningTime, start_counts: dict[int, int]) -> bool:
        """Return whether none of these members can have run an earlier release since `stored`."""
        for node, count in start_counts.items():
            known = stored.start_counts.get(node, 0)
            is_new_directory = count // STARTS_PER_DIRECTORY > known // STARTS_PER_DIRECTORY
            if self._is_old(node) or (count > known + 1 and not is_new_directory):
                return False
        return stored.format == self.version.newest_format

    def _is_old(self, node: int) -> bool:
        return not self.peers.formats_by_node[node].include(self.version.newest_format)

    def _member_obstacle(self) -> str:
        """Return what a member must do before the time counts, or ""."""
        running = self._start_counts()
        for node in self.metadata.members.everyone():
            if node not in running or not self.peers.is_in_service(node):
                return f"node {node} to be in service"
            if self._is_old(node):
                return f"node {node} to run the new release"
        return ""

    def _lacks_standby(self, state: UpgradeState) -> bool:
        """Return whether the backup is for a standby that has not reported.

        The backup of a standby may be prepared for a return to its primary, which waits for that standby.
        """
        is_standby = bool(write_state_of(self.metadata.catalogue).follower)
        return self.readers().has_standby and not state.standbys and not is_standby

    def _obstacle(self, state: UpgradeState) -> str:
        """Return what must happen before the format changes, apart from the members' upgrade, or ""."""
        of_stores = self.version.stores.obstacle(self.metadata.catalogue, self.access.users)
        return ", and for ".join(filter(None, [self._reader_obstacle(state), of_stores]))

    def _reader_obstacle(self, state: UpgradeState) -> str:
        """Return what a backup or standby must do before the format changes, or ""."""
        readers = self.readers()
        if readers.backup_obstacle:
            return readers.backup_obstacle
        if readers.has_old_export:
            return "an export or follower of an earlier release to end or be upgraded"
        if UNKNOWN_STANDBY in state.standbys or self._lacks_standby(state):
            return "the standby's follower to run the new release and to reach this cluster (see --primary)"
        if any(each < self.version.newest_format for each in state.standbys.values()):
            return "the standby to be upgraded and finalized"
        return ""

    def status(self) -> UpgradeStatus | None:
        """Return how far the upgrade is, or None if this node knows of nothing to finalize."""
        if not self._is_pending:
            return None
        if self.context.is_disposable:
            return UpgradeStatus(left_s=max(WAIT_S - self.version.shared.running_s, 0), is_manual=True)
        state = state_of(self.metadata.catalogue)
        stored = state.running_time
        seconds = stored.seconds if stored and self._has_continued(stored, self._start_counts()) else 0
        return UpgradeStatus(
            left_s=max(WAIT_S - seconds - self._unstored_ns // SECOND_NS, 0),
            is_held=state.is_held,
            waits_for=self._member_obstacle() or self._obstacle(state),
        )
