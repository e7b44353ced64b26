"""Keeps a member that returns on an old copy of its data directory out of every quorum.

While a node writes, it announces its progress (`node.storage.progress`), and its peers record that. A peer
rejects a handshake that shows less (`Peers.directory_rejection`), and tells everyone. The copy then stays out
of replication, so that it cannot form a quorum with members whose records are older.

If a whole cluster is put back from snapshots, the newest copy refuses all others. So a node that knows of so
many copies that the rest of a group is no majority accepts them, and reports the possible loss. An absent
voter is not known to be a copy, so its absence never has that effect. The other nodes follow that decision.
Until the groups have leaders, the copies replicate only with the node that made it: two of them must not
elect one of themselves, which would reuse a term or contradict what the newest has committed.

If the newest returns only after the copies have served, there are two histories. Its refusals are then void.
It gets no vote (`protocols.raft.committed_terms`), and stops when their leader contradicts it.
"""

from __future__ import annotations

from collections.abc import Sequence

from comity.formats.versions import WITH_PROGRESS_RECORDS
from comity.keyspaces.options import one_replica_suffices
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.peer_input import PeerHandler, decoding_handler
from comity.node.groups.peers import Peers, old_copy_rejection
from comity.node.runtime.context import NodeContext
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.progress import (
    KIND_AWAIT_LEADERS,
    KIND_COPY_ACCEPTED,
    KIND_COPY_REFUSED,
    KIND_PROGRESS,
    CopyNotice,
    ProgressReport,
)
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER, NodeId
from comity.replica.logged import LoggedCore, next_aligned_ns
from comity.units import MILLISECOND_NS, SECOND_NS

EVIDENCE_NS = 5 * SECOND_NS
"""How long a refusal shows that a node runs on a copy. A running node retries more often than this."""
ELECTION_WAIT_NS = 5 * SECOND_NS
"""How long an accepted copy waits for leaders before it replicates with all peers anyway."""
LEADER_CHECK_NS = 100 * MILLISECOND_NS
FOLLOW_NS = 60 * SECOND_NS
"""How long other nodes can follow the decision to accept copies, and how long it covers further ones."""


def _too_few_remain(nodes: Sequence[int], copies: Sequence[int], one_suffices: bool = False) -> bool:
    remaining = len(set(nodes).difference(copies))
    return bool(nodes) and remaining <= (0 if one_suffices else len(nodes) // 2)


class OldCopies:
    """Announces and records progress, and decides with the other nodes which old copies are accepted."""

    def __init__(self, context: NodeContext, peers: Peers, metadata: MetadataGroup) -> None:
        self._context = context
        self._metadata = metadata
        self._peers = peers
        self._wal = peers.jobs.wal
        self._timer = context.timers.register(TimerId.PROGRESS, self._announce)
        self._announced: dict[int, int] = {}
        """The last announcement to each peer on the current connection."""
        self._known: dict[int, int] = {}
        """When each other node was last refused as a copy, here or elsewhere."""
        self._latest_copy_ns = 0
        """When a node last became known as a copy."""
        self._refused: set[int] = set()
        """The copies that this node refuses."""
        self._refusers: set[int] = set()
        """The peers that refuse this node as a copy."""
        self._decided_ns: dict[int, int] = {}
        """When each copy was accepted, unless this node has refused one of them again since."""
        self._electing_until_ns: dict[int, int] = {}
        """For each copy that this node has decided to accept, until when it is told to await leaders."""
        self._wait_timer = context.timers.register(TimerId.ACCEPTED_COPY, self._check_leaders)
        self._wait_until_ns = 0
        self._contradiction = ""
        """Why this node is about to stop, if a peer has contradicted it."""
        self._stop_timer = context.timers.register(TimerId.CONTRADICTED, self._stop)

    def peer_handlers(self) -> dict[int, PeerHandler]:
        """Return the handler of each kind of message."""
        return {
            KIND_PROGRESS: decoding_handler(ProgressReport, self._on_progress),
            KIND_COPY_REFUSED: decoding_handler(CopyNotice, self._on_refusal_notice),
            KIND_COPY_ACCEPTED: decoding_handler(CopyNotice, self._on_acceptance_notice),
            KIND_AWAIT_LEADERS: self._on_await_leaders,
        }

    # -- progress

    def on_link_up(self, peer: NodeId) -> None:
        """Handle a peer's acceptance of this node's handshake."""
        self._announced.pop(peer, None)
        if peer in self._refusers:
            self._refusers.discard(peer)
            self._update_own_state()
        for node in sorted(self._refused):
            if self._is_known_copy(node):
                self._send(peer, KIND_COPY_REFUSED, CopyNotice(node))
        self._send_await_leaders(peer)
        self.start_announcing()

    def start_announcing(self) -> None:
        """Announce this node's progress now, and again whenever it grows, if the format allows that."""
        if self._peers.config.directory and self._context.format >= WITH_PROGRESS_RECORDS:
            self._announce()

    def _announce(self) -> None:
        wal = self._wal
        receivers = [peer for peer in sorted(self._peers.up) if not self._peers.is_gateway(peer)]
        for peer in receivers:
            wal.progress.on_accepted_by(peer, wal.last_sequence + 1)
            # Recovery takes a damaged last frame for a torn write, so the node may return without that one.
            sequence = wal.progress.shown_to(peer, wal.durable_sequence - 1)
            if sequence > self._announced.get(peer, 0):
                self._announced[peer] = sequence
                self._send(peer, KIND_PROGRESS, ProgressReport(sequence))
        self._timer.set(NEVER)
        if receivers and wal.write_in_flight:
            self._announce_soon()
        wal.watch_next_frame(self._announce_soon if receivers else None)

    def _announce_soon(self) -> None:
        context = self._context
        self._timer.advance(next_aligned_ns(context.now_ns, context.bounds.progress_interval_ns))

    def _on_progress(self, peer: NodeId, _: int, report: ProgressReport) -> None:
        if peer in self._wal.directories and self._context.format >= WITH_PROGRESS_RECORDS:
            self._wal.progress.record(peer, report.sequence)
            self._wal.save_progress()

    # -- refusals

    def on_refused(self, node: NodeId) -> None:
        """Handle this node's rejection of an authenticated copy."""
        if node in self._decided_ns:
            self._decided_ns.clear()  # This is another rollback.
        self._refused.add(node)
        self._count_copy(node)
        if node in self._refused:
            self._broadcast(CopyNotice(node))

    def on_accepted(self, node: NodeId) -> None:
        """Handle this node's acceptance of a handshake."""
        self._refused.discard(node)
        self._known.pop(node, None)

    def _on_refusal_notice(self, peer: NodeId, _: int, notice: CopyNotice) -> None:
        node = notice.node
        if node == self._context.node:
            # The notice is outdated if the peer has accepted a connection since.
            if peer not in self._peers.up:
                self._refusers.add(peer)
                self._update_own_state()
                self._broadcast(notice)  # The peer may be a copy itself, which the others do not hear.
        elif node in self._just_accepted():
            if node in self._peers.up:
                self._send(peer, KIND_COPY_ACCEPTED, notice)
        elif node in self._peers.members:
            self._count_copy(node)

    def _update_own_state(self) -> None:
        """Take this node out of service while a peer refuses it or it awaits leaders, then put it back."""
        context, peers = self._context, self._peers
        # With Byzantine keyspaces no single peer is believed.
        is_copy = bool(self._refusers or peers.newer_members) and not peers.router.byzantine_replicas
        is_copy = is_copy or bool(self._contradiction)
        if peers.own_state_loss_report and not context.is_refused_copy:
            return  # This node has an empty directory.
        context.is_refused_copy = is_copy
        context.admission_epoch += 1
        if not is_copy:
            peers.own_state_loss_report = ""
        elif self._contradiction:
            peers.own_state_loss_report = self._contradiction
        elif self._refusers:
            reason = old_copy_rejection(context.node)
            peers.own_state_loss_report = f"node {min(self._refusers)} rejected this node: {reason}"
        else:
            peers.own_state_loss_report = "it has been accepted, and waits for the election of leaders"

    def on_contradicted(self, reason: str) -> None:
        """Stop this node. If it has refused copies, first leave the service and let them connect, because
        they would otherwise stay out of service themselves.
        """
        if self._contradiction:
            return
        self._contradiction = reason
        if not (self._refused or self._just_accepted()):
            self._stop()
            return
        self._electing_until_ns.clear()
        for node in sorted(self._refused):
            self._accept(node)
        self._update_own_state()
        self._stop_timer.set(self._context.now_ns + EVIDENCE_NS)

    def _stop(self) -> None:
        self._stop_timer.set(NEVER)
        self._context.fail(self._contradiction)

    # -- accepting copies

    def _is_known_copy(self, node: NodeId) -> bool:
        return node in self._known and self._context.now_ns - self._known[node] < EVIDENCE_NS

    def _count_copy(self, node: NodeId) -> None:
        """Note that a node runs on a copy, and accept all known copies if no majority is left.

        A node that was refused elsewhere may have been accepted since, which no notice says. So only the
        copies count that have been refused since the latest one became known.
        """
        now_ns = self._context.now_ns
        if not self._is_known_copy(node):
            self._latest_copy_ns = now_ns
        self._known[node] = now_ns
        since_ns = max(self._latest_copy_ns, now_ns - EVIDENCE_NS)
        copies = [each for each in sorted(self._known) if self._known[each] >= since_ns]
        # A node that this process has never counted may be a late part of the same restore.
        earlier = [] if node in self._peers.last_handshake_ns else self._just_accepted()
        if self._knows_two_histories():
            for each in copies:
                self._accept(each)
        elif self._leaves_no_majority(copies + earlier):
            for each in copies:
                if each in self._refused:  # Only then is this node known to be the newer one.
                    self._electing_until_ns[each] = now_ns + ELECTION_WAIT_NS
                    self._send_await_leaders(each)
                self._accept(each)

    def _knows_two_histories(self) -> bool:
        """Return whether the copies have served without the newest node, whose refusals are then void."""
        since_ns = self._context.now_ns - EVIDENCE_NS
        cores = (group.core for group in self._peers.router.log_replicas())
        return bool(self._contradiction) or any(
            isinstance(core, LoggedCore) and core.other_history_ns > since_ns for core in cores
        )

    def _just_accepted(self) -> list[int]:
        return [node for node, at_ns in self._decided_ns.items() if self._context.now_ns - at_ns < FOLLOW_NS]

    def _leaves_no_majority(self, copies: list[int]) -> bool:
        """Return whether the metadata group, or for several copies any group, cannot work without them."""
        router = self._peers.router
        if self._peers.config.is_dormant:  # Its group has the first members, however the cluster has grown.
            return _too_few_remain([self._context.node, *self._wal.directories], copies)
        members = router.default.core.members
        if _too_few_remain(members.voters, copies) or _too_few_remain(members.outgoing, copies):
            return True
        # One keyspace with a single replica must not make every other count that node's copy.
        return len(set(copies)) > 1 and any(
            _too_few_remain(nodes, copies, one_replica_suffices(router.serving_handle(group.number).protocol))
            for group in self._metadata.catalogue.keyspaces.values()
            for nodes in (group.view.nodes, group.view.outgoing)
        )

    def _send_await_leaders(self, node: NodeId) -> None:
        if self._context.now_ns < self._electing_until_ns.get(node, 0) and node in self._peers.up:
            self._context.send(node, 0, KIND_AWAIT_LEADERS, b"")

    def _on_await_leaders(self, peer: NodeId, _: int, __: bytes | memoryview) -> None:
        self._peers.newer_members.add(peer)
        self._wait_until_ns = self._context.now_ns + ELECTION_WAIT_NS
        self._check_leaders()

    def _check_leaders(self) -> None:
        """End the wait for leaders once there are some. A group without a newer member cannot elect one."""
        now_ns, groups = self._context.now_ns, self._peers.router.log_replicas()
        if now_ns >= self._wait_until_ns or all(group.core.leader for group in groups):
            self._peers.newer_members.clear()
        self._wait_timer.set(now_ns + LEADER_CHECK_NS if self._peers.newer_members else NEVER)
        self._update_own_state()

    def _on_acceptance_notice(self, peer: NodeId, _: int, notice: CopyNotice) -> None:
        if notice.node in self._refused and notice.node != peer:  # No node accepts itself.
            self._accept(notice.node)

    def _accept(self, node: NodeId) -> None:
        """Let a copy's next handshake succeed."""
        self.on_accepted(node)
        self._wal.progress.forget(node)
        self._wal.save_progress()
        self._peers.seen_without_data_ns.pop(node, None)
        self._decided_ns[node] = self._peers.accepted_copies_ns[node] = self._context.now_ns
        self._context.log_event("old copy accepted", peer=node)

    def _broadcast(self, notice: CopyNotice) -> None:
        for peer in sorted(self._peers.up):
            self._send(peer, KIND_COPY_REFUSED, notice)

    def _send(self, peer: NodeId, kind: int, message: CopyNotice | ProgressReport) -> None:
        self._context.send(peer, 0, kind, messages.encode(message))
