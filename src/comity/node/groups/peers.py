"""The peers of a node: with whom it links, who is listened to, and what arrives from them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import msgspec

from comity.formats.versions import UNANNOUNCED, UNNUMBERED, Formats
from comity.node.groups.disk_jobs import StorageJobs
from comity.node.groups.router import KeyRouter
from comity.node.groups.scheduler import GroupScheduler
from comity.node.runtime import messages
from comity.node.runtime.config import HostConfig
from comity.node.runtime.context import NodeContext
from comity.placement import Machine, shared_labels
from comity.replica import Contradiction, Member, NodeId

INTRODUCED_PEERS = 128
REFUSAL_FRESH_NS = 5_000_000_000
LOST_STATE = "is back with an empty data directory"
"""Follows the node's number in a refusal. The refused node recognizes these words."""

MOST_EARLY, EARLY_BYTES = 1000, 4096
"""So many messages, and none that is larger, are kept for groups that this node does not know yet."""


class PeerListener(Protocol):
    """The receiver of the events about peers that higher layers must handle before the next message."""

    def on_link_up(self, peer: NodeId) -> None:
        """Handle a link to a peer that has come up."""

    def on_members_changed(self) -> None:
        """Handle a possible change of the metadata group's members."""

    def on_first_release_data(self) -> None:
        """Handle a peer's report that the cluster has data of the first release, see `UNNUMBERED`."""

    def on_directory_recorded(self) -> None:
        """Handle a newly recorded name of a member's data directory."""


@dataclass(eq=False)
class Peers:
    """All other nodes, as far as this one knows them."""

    context: NodeContext
    config: HostConfig
    directory: KeyRouter
    jobs: StorageJobs
    scheduler: GroupScheduler
    check_join_token: Callable[[int, str, str], str]
    """Given a node, its data directory and its join token, returns why it may not join, or "" if it may."""
    listener: PeerListener

    def __post_init__(self) -> None:
        self.read: dict[int, Formats] = {self.context.node: self.config.formats}
        """Which formats each node reads that has dialled, and this one."""
        self.links: dict[int, str] = {}
        """With whom to keep a link, and where."""
        self.links_changed = False
        self.newest = 0
        """The newest group that this node knows of."""
        self.early: list[tuple[NodeId, int, bytes]] = []
        """What peers have said in newer ones."""
        self.since_ns: dict[int, int] = {}
        """Since when each link works."""
        self.up: set[int] = set()
        """To whom frames can leave."""
        self.quorum = False
        """Whether a majority of those who vote in the control group can be reached, this node counted."""
        self.heard_ns: dict[int, int] = {}
        """When each peer's last frame came."""
        self.silent: set[int] = set()
        """Peers that give no sign of life, see `Liveness`."""
        self.contradicted = ""
        """How a peer last contradicted what is committed here: one of the two is broken."""
        self._introduced: dict[int, str] = {}
        self._lives: dict[int, tuple[int, str]] = {}
        """With what incarnation and data directory each peer has dialled last."""
        self._invitations: dict[int, str] = {}
        """The invitation in each peer's last accepted hello."""
        self.rejected: dict[int, str] = {}
        """Peers whose hello was accepted but fails against a newer catalogue, each with the reason. Their
        frames are dropped until they send an acceptable hello."""
        self.lost_state = ""
        """A peer's report that this node has lost its state. The node then ignores all peers until it is
        restarted, so that it cannot form a quorum with members that have no record of it."""
        self._counted: set[int] = set()
        """Nodes that are members, or have been: their votes and acknowledgements were counted."""
        self.forgetful: dict[int, str] = {}
        """Why nodes that have dialled are not listened to, for they have lost what they had."""
        self._refusals: dict[int, tuple[int, str]] = {}
        """When a peer last refused this node's link, and why."""
        self.members: frozenset[int] = frozenset()
        """Of the control group, as far as this node has applied its log."""
        self._shared: dict[int, int] = {}
        """How many labels each node has in common with this one."""
        self._removed_by = 0
        """How far a member has applied the control group's log that does not find this node in it."""

    def place(self, machines: Mapping[int, Machine]) -> None:
        """Other nodes run here, as far as they tell."""
        here = self.config.machine
        self._shared = {node: shared_labels(here, machine) for node, machine in machines.items()}

    def nearest(self, nodes: Sequence[int]) -> list[int]:
        """Those of some nodes that share most labels with this one: all, where none shares any."""
        near = [self._shared.get(node, 0) for node in nodes]
        return [node for node, count in zip(nodes, near, strict=True) if count == max(near)]

    def link_up(self, peer: NodeId, formats: Formats | None = None) -> None:
        """Frames to this peer can leave again. formats: which it reads; it may have changed its version since
        it last dialled."""
        if formats is not None and peer in self.read:
            self.read[peer] = formats
        if peer not in self.up:
            self.up.add(peer)
            self.since_ns[peer] = self.context.now_ns
            self.context.note("peer linked", peer=peer)
            self._count_voters()
        for served in self.directory.replicas.values():
            served.link_up(peer)
        self.listener.on_link_up(peer)

    def introduced(
        self,
        peer: NodeId,
        address: str,
        incarnation: int,
        directory: str = "",
        formats: Formats = UNANNOUNCED,
        invitation: str = "",
    ) -> str:
        """A peer of this cluster dialled and said where it can be reached, how often it was started, what
        its data directory is called, and which formats it reads. Why it is not listened to, "" where it is.

        A node that was away while the membership changed may not know who leads now; it could
        hear the leader and never answer. A node that comes back with another directory has lost what it
        had acknowledged and voted for: to count what it says from now on would undo what was decided.
        """
        if (objection := self.check_join_token(peer, directory, invitation)) and not self._chartered(peer):
            return objection
        if objection := self.objection(peer, incarnation, directory):
            self.forgetful[peer] = objection
            return objection
        self.forgetful.pop(peer, None)
        self.rejected.pop(peer, None)
        if formats.oldest == UNNUMBERED:
            self.listener.on_first_release_data()
        if peer in self._lives or len(self._lives) < INTRODUCED_PEERS:
            self._lives[peer] = (incarnation, directory)
            self._invitations[peer] = invitation
            self.read[peer] = formats
        self._record_directory(peer, directory)
        known = peer in self._introduced or len(self._introduced) < INTRODUCED_PEERS
        if peer != self.context.node and known and address:
            self._introduced[peer] = address
            self.members_changed()
        return self.unreadable(peer, formats)

    def _chartered(self, peer: NodeId) -> bool:
        """Whether the peer shares a Byzantine keyspace with this node. The control group may lie, so the
        catalogue must not be able to cut the link to such a peer."""
        return any(served.core.members.member(peer) for served in self.directory.chartered.values())

    def _record_directory(self, peer: NodeId, directory: str) -> None:
        """Durably record a member's data directory at first contact."""
        journal = self.jobs.journal
        if directory and peer in self._counted and peer not in journal.directories:
            journal.record_directories({peer: directory})
            self.listener.on_directory_recorded()

    def adopt_directories(self, names: Mapping[int, str]) -> None:
        """Record the directory names of a new catalogue, and check each accepted hello again.

        The catalogue overrides this node's own records: its first contact with a member may have come after
        that member lost its disk. A node may also have connected before its invitation was issued.
        """
        journal = self.jobs.journal
        changed = {
            node: name
            for node, name in names.items()
            if node != self.context.node and journal.directories.get(node) != name
            if not self._chartered(node)
        }
        if changed:
            journal.record_directories(changed)
        for peer, (incarnation, directory) in self._lives.items():
            if peer in changed and (objection := self.objection(peer, incarnation, directory)):
                self.rejected[peer] = self.forgetful[peer] = objection
            elif objection := self._uninvited(peer, directory):
                self.rejected[peer] = objection

    def _uninvited(self, peer: NodeId, directory: str) -> str:
        """Why a connected peer may not join; "" if it may. Voters and the leader have joined already: a node
        that replays an old catalogue must not reject them."""
        core = self.directory.default.core
        if peer == core.leader or peer in core.members.voters or self._chartered(peer):
            return ""
        return self.check_join_token(peer, directory, self._invitations[peer])

    @property
    def own_formats(self) -> Formats:
        """The formats that this node names in its hello."""
        own = self.config.formats
        return Formats(UNNUMBERED, own.newest) if self.jobs.journal.unnumbered else own

    def unreadable(self, peer: NodeId, formats: Formats) -> str:
        """Why a peer that reads these cannot read what this node sends; "" where it can."""
        return formats.unsupported_reason(self.context.format, "the cluster", f"node {peer}")

    def format_changed(self) -> None:
        """End the links to nodes that cannot read the new one; they hear why when they dial. They are no
        members, for the cluster has waited for those."""
        for node, formats in self.read.items():
            if node not in self.members and self.unreadable(node, formats) and self.links.pop(node, ""):
                self.links_changed = True

    def objection(self, peer: NodeId, incarnation: int, directory: str) -> str:
        """Why a peer that was started so often, with that data directory, is not listened to; "" where it
        is."""
        recorded = self.jobs.journal.directories.get(peer, "")
        lives, last = self._lives.get(peer, (0, ""))
        replaced = directory and recorded and directory != recorded
        # The starts of a wrong directory that was once accepted say nothing about the recorded one.
        stale = incarnation < lives and peer in self._counted and (not recorded or last in ("", recorded))
        if not (replaced or stale):
            return ""
        return (
            f"node {peer} {LOST_STATE}, or an old copy of it, so it has lost acknowledged writes "
            "and votes. Start it with its own data directory, or rebuild it from the others with "
            "`comity rebuild`"
        )

    def refused(self, peer: NodeId, reason: str) -> None:
        """A peer does not listen to this node, and says why. It is dialled again, and will say it again."""
        self._refusals[peer] = (self.context.now_ns, reason)
        empty = self.config.directory and not self.directory.default.machine.applied
        if empty and reason.startswith(f"node {self.context.node} {LOST_STATE}"):
            self.lost_state = f"node {peer} rejected this node: {reason}"

    def link_down(self, peer: NodeId, refused: bool) -> None:
        """The link to this peer is gone; refused: its port is closed, so its process is gone."""
        if peer in self.up:
            self.up.discard(peer)
            self.context.metrics.peers_lost += 1
            self.context.note("peer lost", peer=peer, address=self.links.get(peer, ""), process_gone=refused)
            self._count_voters()
        for served in self.directory.everyone():
            served.peer_lost(peer, refused)
        if refused:
            for served in self.directory.replicas.values():
                served.core.peer_lost(self.context.now_ns, peer)
                self.scheduler.on_input(served)

    def _count_voters(self) -> None:
        """Say so when too few of the control group's voters can be reached, and when enough are back."""
        voters = self.directory.default.core.members.voters
        missing = [node for node in voters if node not in self.up and node != self.context.node]
        quorum = 2 * len(missing) < len(voters)
        if quorum == self.quorum:
            return
        self.quorum = quorum
        if quorum:
            self.context.note("quorum reached", voters=list(voters), missing=missing)
        else:
            self.context.metrics.quorums_lost += 1
            self.context.note("quorum lost", voters=list(voters), missing=missing)

    def members_changed(self) -> None:
        """Some group's membership may have changed, and with it whom to link with."""
        links: dict[int, str] = dict(self._introduced)
        for served in (*self.directory.logs(), *self.directory.chartered.values()):
            for member in served.known():  # A charter has the last word.
                if member.node != self.context.node and member.peer:
                    links[member.node] = member.peer
        for member in self.config.members:
            if self.config.joining and member.node != self.context.node:
                links.setdefault(member.node, member.peer)
        if links != self.links:
            self.links = links
            self.links_changed = True
        self.members = frozenset(self.directory.default.core.members.everyone())
        self._counted.update(self.members)
        for peer, (_, directory) in self._lives.items():
            if peer not in self.rejected:
                self._record_directory(peer, directory)
        self._count_voters()
        self.listener.on_members_changed()

    def member(self, node: NodeId) -> Member | None:
        """The addresses of a node, None where they are not known."""
        for served in self.directory.logs():
            for found in served.known():
                if found.node == node:
                    return found
        return next((member for member in self.config.members if member.node == node), None)

    def addresses(self) -> dict[int, dict[str, str]]:
        """Where the members of this cluster are reached, and this node's admin port, for people and tools."""
        found = {
            member.node: {"redis": member.redis, "peer": member.peer}
            for member in self.directory.default.known()
        }
        found.setdefault(self.context.node, {"redis": "", "peer": ""})["admin"] = self.config.admin
        return dict(sorted(found.items()))

    def hear_early(self, newest: int) -> None:
        """Newer groups are known now: take what peers have said there already."""
        self.newest = newest
        early, self.early = self.early, []
        for peer, number, body in early:
            try:
                accepted = self.on_core_message(peer, number, body)
            except msgspec.DecodeError as error:
                self.context.note("peer message refused", peer=peer, number=number, error=str(error))
                accepted = False
            if not accepted:
                self.context.metrics.peer_messages_refused += 1

    def on_core_message(self, peer: NodeId, number: int, body: bytes | memoryview) -> bool:
        """Pass a protocol message to a group's core and return whether it was accepted.

        Raises `msgspec.DecodeError` if the message is malformed.
        """
        served = self.directory.replicas.get(number)
        room = len(self.early) < MOST_EARLY and len(body) < EARLY_BYTES
        if served is None and number > self.newest > 0 and room:
            self.early.append((peer, number, bytes(body)))
            return True
        if served is None or (served.keyed and self.jobs.behind):
            # Nobody waits for what cannot be written: a message lost is asked for again.
            return False
        message = served.protocol.codec.decode(body)
        if not number and self.members and peer not in self.members:
            self._tell_stranger(peer)
        try:
            served.core.receive(self.context.now_ns, peer, message)
        except Contradiction as error:
            self.contradicted = str(error)
            self.context.note("peer message refused", peer=peer, group=served.name, error=error.what)
            self.context.fail(
                f"node {peer} contradicts entries that this node has committed in keyspace "
                f"{served.keyspace_name} ({error.what}). The other members may have lost their "
                "data. This node has kept its entries: copy its data directory, then see `comity "
                "recover` to keep them, or `comity rebuild` to discard them"
            )
            return False
        finally:
            self.scheduler.on_input(served)
        return True

    def _tell_stranger(self, peer: NodeId) -> None:
        """A node that was away when it was removed does not know, and would campaign for ever."""
        stranger = messages.NotAMember(self.directory.default.machine.applied)
        self.context.send(peer, 0, messages.KIND_STRANGER, messages.encode(stranger))

    def on_not_a_member(self, peer: NodeId, number: int, message: messages.NotAMember) -> None:
        """Handle a member's report that this node has been removed from the cluster."""
        default = self.directory.default
        index = message.index
        if peer in self.members and not default.core.leader and index > default.machine.applied:
            if not self.removed:
                self.context.note("this node was removed from the cluster", said_by=peer)
            self._removed_by = index

    # -- what the turn and people ask

    def take_links(self) -> dict[int, str]:
        """The links to keep from now on."""
        self.links_changed = False
        return dict(self.links)

    @property
    def removed(self) -> bool:
        """Whether this node is no member any more, by its own log or by what a member says of a later one.
        That counts only while no leader is heard of: it would make this node a member again."""
        default = self.directory.default
        if self.members and self.context.node not in self.members:
            return True
        return not default.core.leader and self._removed_by > default.machine.applied

    def refusal(self) -> str:
        """Which peer does not listen to this node now, and why; "" for none."""
        for peer, (at_ns, reason) in sorted(self._refusals.items()):
            if self.context.now_ns - at_ns < REFUSAL_FRESH_NS:
                return f"node {peer} rejected this node: {reason}"
        return self.lost_state
