"""Keeps empty nodes from replacing a cluster: a new one forms only when all its initial members have met.

An empty node cannot tell a first start from a missing volume. It therefore starts no replica, and so neither
campaigns nor votes, until one of two things has happened:

- Every other initial member has accepted it, and has said that it is new too.
- A member whose cluster has formed has recorded this node's data directory. So a node that was interrupted
  while the others went ahead needs only one of them.

The node then records the directories of all members in one WAL write, and from then on rejects a member that
returns with another (`groups.directory_checks`). Before that it records none, so that a first start may be
interrupted, and its directories deleted, any number of times.
"""

from collections.abc import Mapping

from comity.node.groups.directory_checks import has_entries
from comity.node.groups.peer_input import PeerHandler, decoding_handler
from comity.node.groups.peers import Peers
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.formation import KIND_FORMATION, FormationNotice
from comity.node.runtime.own_state import Standing
from comity.replica import NodeId

_ABSENT = "start it, and mount any missing volume"
_NOT_NEW = (
    "it is not new; to join its cluster, stop this node, run `comity member add` with an ID that is not a "
    "member's, and start on an empty data directory with --joining"
)


class Formation:
    """Starts the node's first replicas once its cluster has formed, and answers the members that wait."""

    def __init__(self, context: NodeContext, peers: Peers) -> None:
        self._context = context
        self._peers = peers
        self._wal = peers.jobs.wal
        self._initial_members = sorted(member.node for member in peers.config.members)
        self._others = [node for node in self._initial_members if node != context.node]
        self._notices: dict[int, FormationNotice] = {}
        """Each peer's last notice since its last handshake."""

    def peer_handlers(self) -> dict[int, PeerHandler]:
        """Return the handler of each kind of message."""
        return {KIND_FORMATION: decoding_handler(FormationNotice, self._on_notice)}

    def start(self) -> None:
        """Start the replicas, or begin to wait if this is an empty initial member."""
        config = self._peers.config
        may_wait = config.awaits_initial_members and config.directory and not config.joining
        if may_wait and self._others and not self._has_history():
            self._wait_or_form()
        else:
            self._start_replicas()

    def _has_history(self) -> bool:
        return bool(self._wal.directories) or has_entries(self._peers.router.default)

    def _start_replicas(self) -> None:
        for group in self._peers.router.replicas.values():
            group.core.start(self._context.now_ns)
            self._context.wake(group.key)

    # -- events

    def on_handshake(self, peer: NodeId) -> None:
        """Forget what a peer has said, because it may have restarted on another directory."""
        self._notices.pop(peer, None)
        self.check()

    def on_link_up(self, peer: NodeId) -> None:
        """Handle a peer's acceptance of this node's handshake."""
        if self._context.formation_wait or self._is_new(peer):
            self._notify(peer)
        self.check()

    def answer_new_peers(self) -> None:
        """Tell the peers that wait which directories this node has recorded."""
        for peer in filter(self._is_new, self._notices):
            self._notify(peer)

    def check(self) -> None:
        """If this node waits, form the cluster or update the reason. Call it after any change of a link."""
        if self._context.formation_wait:
            self._wait_or_form()

    def _on_notice(self, peer: NodeId, _: int, notice: FormationNotice) -> None:
        self._notices[peer] = notice
        if notice.initial_members and not self._context.formation_wait:
            self._notify(peer)
        self.check()

    def _is_new(self, peer: NodeId) -> bool:
        return peer in self._notices and bool(self._notices[peer].initial_members)

    def _could_outvote(self, peer: NodeId) -> bool:
        """Return whether a new peer lists a majority of nodes that are no voters here, such as learners that
        were started without --joining. Before they have the log, those could elect one of themselves.
        """
        listed = set(self._notices[peer].initial_members if peer in self._notices else ())
        return 2 * len(listed.difference(self._peers.router.default.core.members.voters)) > len(listed)

    def _notify(self, peer: NodeId) -> None:
        context, directory = self._context, self._peers.config.directory
        # A node without a data directory is new at every start.
        if context.formation_wait or not directory:
            notice = FormationNotice(self._initial_members, {})
        elif self._could_outvote(peer):
            notice = FormationNotice([], {})
        else:
            notice = FormationNotice([], {**self._wal.directories, context.node: directory})
        if peer in self._peers.up:
            context.send(peer, 0, KIND_FORMATION, messages.encode(notice))

    # -- the rule

    def _wait_or_form(self) -> None:
        context, peers = self._context, self._peers
        if context.own_state.standing is Standing.EMPTY:
            return
        for peer, notice in self._notices.items():
            if peer in self._others and notice.directories.get(context.node) == peers.config.directory:
                self._form(notice.directories)
                return
        obstacles = {peer: text for peer in self._others if (text := self._obstacle(peer))}
        if not obstacles:
            self._form({})
        elif (reason := _describe(obstacles)) != context.formation_wait:
            context.formation_wait = reason
            context.admission_epoch += 1
            context.log_event("waiting for the initial members", reason=reason)

    def _obstacle(self, peer: NodeId) -> str:
        """Return what keeps this node from forming a cluster with an initial member, or ""."""
        peers, notice = self._peers, self._notices.get(peer)
        if notice is None or peer not in peers.up or peer not in peers.directories.last_shown:
            return _ABSENT
        if not notice.initial_members:
            return _NOT_NEW
        if notice.initial_members != self._initial_members:
            return "it lists other initial members; empty the data directories, and give all the same list"
        return ""

    def _form(self, recorded: Mapping[int, str]) -> None:
        context, peers = self._context, self._peers
        context.formation_wait = ""
        notices, self._notices = self._notices, {}  # No peer may get a part of the names.
        context.admission_epoch += 1
        peers.adopt_directories(recorded)
        peers.members_changed()  # This records the directories of the other connected members.
        context.log_event("cluster formed", members=self._initial_members)
        self._notices = notices
        for peer in self._others:  # This must precede the first request for a vote.
            self._notify(peer)
        self._start_replicas()


def _describe(obstacles: Mapping[int, str]) -> str:
    nodes = ", ".join(f"node {peer} ({text})" for peer, text in obstacles.items())
    return f"this node has no data, and a new cluster needs all its initial members; it waits for {nodes}"
