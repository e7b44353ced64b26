"""Records which members are gateways, and readmits one whose disk is lost or old. See `keyspaces.gateways`.

No node accepts a data directory that contradicts its records. A gateway returns by changing the records:

1. The metadata leader rejects its handshake, and commits the new directory with a first start count.
2. Its next handshake is rejected with that count, which it writes to its WAL. It then restarts.
3. It is accepted, and catches up like a new learner.

The role ends in the catalogue before a promotion begins. Step 1 is a compare-and-swap of the catalogue, so it
cannot succeed for a voter.

Nothing records who voted before format 14, so such a node can return as a learner and get the role. No quorum
can count it: a node that accepts the new directory has applied the earlier removal too, and the gateway
starts from a snapshot, so it never replays a membership in which it voted.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Self

from msgspec.structs import replace

from comity.formats import phrases, resp
from comity.keyspaces import gateways
from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.creation import Edit
from comity.node.control.join_tokens import JOINED_PREFIX
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.internal_requests import submit_or_fail
from comity.node.groups.peers import Peers
from comity.node.runtime.context import NodeContext
from comity.replica import REASON_BUSY, AddMember, Operation, Outcome, PromoteMember, Refused, ReplaceMembers
from comity.replica.logged import LoggedCore
from comity.store.commands.migration import DROP_REPLIES
from comity.units import SECOND_NS

RETRY_NS = SECOND_NS
SILENCE_NS = SECOND_NS
"""How long a gateway must be silent before it is replaced. Two processes with one ID must not take turns."""


class _Secrecy(NamedTuple):
    """When either field changes, a gateway that starts empty must not replay the log so far."""

    is_isolated: bool
    readmissions: int
    """The sum of the gateways' first start counts, which each readmission raises."""

    @classmethod
    def of(cls, catalogue: Catalogue) -> Self:
        return cls(
            is_isolated=not gateways.hold_data(catalogue),
            readmissions=sum((catalogue.gateways or {}).values()),
        )


_NOTHING_HIDDEN = _Secrecy(is_isolated=False, readmissions=0)


@dataclass(eq=False)
class GatewayRoles:
    """Keeps the catalogue's gateways in step with the membership and with their data directories."""

    context: NodeContext
    metadata: MetadataGroup
    peers: Peers
    is_unrecorded: bool = False
    """Whether this node was started as a gateway, and has yet to record that."""
    is_isolation_due: bool = False
    """Whether the leader should call `finish_isolation`."""
    _retry_ns: int = 0
    """The earliest time for the next proposal of `tick` or `finish_isolation`."""
    _secrecy: _Secrecy = _NOTHING_HIDDEN
    """The state for which the log was last hidden."""

    def on_catalogue_changed(self) -> None:
        """Check this node's own role, and keep the metadata group's old log entries from empty members."""
        config, catalogue = self.peers.config, self.metadata.catalogue
        self.is_unrecorded = (
            config.gateway and config.joining and gateways.may_get_role(catalogue, config.node)
        )
        self._retry_ns = 0
        self.is_isolation_due = gateways.may_finish_isolation(catalogue)
        self._hide_log_for(_Secrecy.of(catalogue))

    def _hide_log_for(self, secrecy: _Secrecy) -> None:
        group = self.peers.router.default
        if isinstance(group.core, LoggedCore) and secrecy != self._secrecy:
            self._secrecy = secrecy
            group.core.followers.hidden_through = group.machine.applied

    # -- at a gateway

    def tick(self) -> None:
        """Propose this node's own role, if its addition has not recorded it. Call once it has caught up."""
        metadata, node = self.metadata, self.context.node
        if self.context.now_ns < self._retry_ns:
            return
        if self._is_server():
            self.is_unrecorded = False
        elif node in metadata.members.learners and self._has_recorded_directory():
            self._retry_ns = self.context.now_ns + RETRY_NS
            metadata.propose(gateways.with_role(metadata.catalogue, node), lambda _: None)

    def _is_server(self) -> bool:
        members = self.metadata.members
        is_voter = self.context.node in (*members.voters, *members.outgoing)
        return is_voter or len(self.metadata.router.replicas) > 1

    def _has_recorded_directory(self) -> bool:
        return self.peers.config.directory in ("", self.metadata.catalogue.directories.get(self.context.node))

    def may_serve(self) -> bool:
        """Return False for a gateway whose role, directory or start count the catalogue does not confirm. A
        leader that has never met its predecessor may have accepted it.
        """
        if self.is_unrecorded:
            return self._is_server()
        first = self.metadata.gateway_start_counts().get(self.context.node)
        return first is None or (self.context.start_count >= first and self._has_recorded_directory())

    # -- at the leader

    def _is_leading(self) -> bool:
        return self.metadata.ready and self.metadata.is_leader

    def finish_isolation(self) -> None:
        """Drop the metadata group's stored replies, and then record that it has no values."""
        metadata, group = self.metadata, self.metadata.router.default

        def on_dropped(replies: list[bytes]) -> None:
            if replies == [resp.OK] and self.is_isolation_due:
                metadata.propose(replace(metadata.catalogue, isolation=gateways.ISOLATED), lambda _: None)

        has_events = bool(group.machine.feed.settings.epoch)
        if self._is_leading() and not has_events and self.context.now_ns >= self._retry_ns:
            self._retry_ns = self.context.now_ns + RETRY_NS
            submit_or_fail(group, [[DROP_REPLIES]], on_dropped)

    def readmit(self, node: int, directory: str, is_old_copy: bool = False) -> None:
        """Propose the new data directory of an authenticated gateway, which retries until it is accepted. An
        old copy of the recorded directory counts as new.
        """
        catalogue, joined = self.metadata.catalogue, JOINED_PREFIX + directory
        is_new = is_old_copy or directory not in ("", catalogue.directories.get(node))
        has_joined = catalogue.join_tokens.get(node, joined) == joined
        if self._is_leading() and is_new and has_joined and self._is_silent(node):
            after = gateways.with_new_directory(catalogue, node, directory)
            self.metadata.propose(after, partial(self._on_readmitted, node))

    def _is_silent(self, node: int) -> bool:
        heard_ns = self.peers.last_contact_ns.get(node)
        return heard_ns is None or self.context.now_ns - heard_ns >= SILENCE_NS

    def _on_readmitted(self, node: int, replies: list[bytes]) -> None:
        if replies == [resp.OK]:
            self.peers.jobs.wal.progress.forget(node)

    def data_rejection(self, operation: Operation) -> str:
        """Return why a new gateway is added only if the operator lets it store database 0, or ""."""
        metadata = self.metadata
        if not isinstance(operation, AddMember) or operation.member.node in metadata.members.everyone():
            return ""
        if not gateways.hold_data(metadata.catalogue):
            return ""
        return (
            f"gateway {operation.member.node} was not added, because it would store all of database 0; first "
            "run `comity keyspace isolate`, or pass --with-database-0"
        )

    def administer(self, operation: Operation, done: Callable[[Outcome], None], as_gateway: bool) -> None:
        """Record the roles that an operation of the metadata group implies, and then start it."""
        metadata, group = self.metadata, self.metadata.router.default
        edit = self._edit_for(operation, as_gateway)

        def holds(catalogue: Catalogue) -> bool:
            return edit(catalogue) is catalogue

        def on_recorded(reply: bytes) -> None:
            if reply == resp.OK:
                group.administer(operation, done)
            else:
                done(Refused(REASON_BUSY, f"the members are unchanged: {reply[1:].decode().strip()}"))

        if not metadata.is_leader or holds(metadata.catalogue):
            group.administer(operation, done)
        elif behind := set(self._promoted_by(operation)) - self.peers.up.intersection(group.core.caught_up):
            done(Refused(REASON_BUSY, f"{phrases.CATCHING_UP}: {min(behind)}", self.context.node))
        else:
            metadata.change(edit, "the member's role", holds, on_recorded)

    def _edit_for(self, operation: Operation, as_gateway: bool) -> Edit:
        if isinstance(operation, AddMember) and operation.member.node not in self.metadata.members.everyone():
            node = operation.member.node
            if node in self.metadata.catalogue.directories or node in self.peers.jobs.wal.directories:
                return partial(gateways.without_role, nodes=[node])  # A former member may have voted.
            if as_gateway:
                return partial(gateways.with_role, node=node)
        return partial(gateways.without_role, nodes=self._promoted_by(operation))

    def _promoted_by(self, operation: Operation) -> list[int]:
        """Return the gateways that an operation would make voters."""
        match operation:
            case ReplaceMembers():
                return [node for node in self.metadata.gateways if node in operation.voters]
            case PromoteMember() if operation.node in self.metadata.gateways:
                return [operation.node]
        return []
