"""The sending side of log replication: pipelining, retransmission and snapshot transfer."""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from comity.replica.core import NEVER, never_in_transit
from comity.replica.effects import BacklogRead, NodeId, SnapshotChunk, SnapshotRead
from comity.replica.logged.backlog import Backlog
from comity.replica.logged.durable import DurableLog
from comity.replica.logged.log import Log
from comity.replica.logged.messages import Append, InstallSnapshot, SnapshotReply
from comity.replica.logged.options import LogOptions
from comity.replica.logged.progress import PROBE, REPLICATE, SNAPSHOT, Progress

EAGER_COMMIT_NS = 1_000_000_000
"""How long a follower is sent each new commit index at once, after it last forwarded a client request."""

BACKLOG_SILENCE_NS = 60_000_000_000
"""How long the backlog may exceed `Backlog.keep_bytes` for a follower that fell silent while catching up."""

BuiltAppend = tuple[Append, int, int]
"""An Append, the index of its last entry, and the bytes of its entries."""


class Replicator:
    """Sends the log to followers and tracks the `Progress` of each.

    New entries are batched: `replicate` sends them at the end of an event-loop iteration. `append` and
    `install` are the constructors of the protocol's Append and InstallSnapshot messages.
    """

    def __init__(
        self,
        node: NodeId,
        log: DurableLog,
        options: LogOptions,
        append: Callable[..., Append],
        install: Callable[..., InstallSnapshot],
        silent_ns: int,
        in_transit: Callable[[NodeId, int], bool] = never_in_transit,
    ) -> None:
        self.in_transit = in_transit
        """See `CoreContext.in_transit`."""
        self.node = node
        self.log = log
        self.backlog = Backlog(log, partial(getattr, log.disk, "effects"))  # A lambda cannot be pickled.
        self.disk = log.disk
        self.options = options
        self.append, self.install = append, install
        self.silence_timeout_ns = silent_ns
        """A follower that is silent for this long gets no retransmissions and no longer holds back
        compaction.
        """
        self.members = b""
        """The encoded bootstrap membership, sent with snapshots that record no membership."""
        self.term = 0
        """The term put on outgoing messages."""
        self.progress: dict[NodeId, Progress] = {}
        self.peers: tuple[Progress, ...] = ()
        """The values of `progress`, without this replica's own."""
        self.hidden_through = 0
        """An empty follower gets a snapshot in place of the entries up to this index, to hide their data."""
        self.read_requests = 0
        """The number of ReadIndex requests that followers have sent for their clients."""
        self.has_pending_sends = False
        """Whether there may be something to send at the end of this event-loop turn."""

    def set_followers(self, now_ns: int, nodes: Iterable[NodeId], next_index: int) -> None:
        """Set the nodes to replicate to. New ones are probed starting at `next_index`."""
        known = self.progress
        self.progress = {node: known.get(node) or Progress(node, next_index, now_ns) for node in nodes}
        self.peers = tuple(peer for node, peer in self.progress.items() if node != self.node)
        self.has_pending_sends = True

    def clear(self) -> None:
        """Stop replicating and forget all followers."""
        self.progress, self.peers, self.has_pending_sends = {}, (), False
        self.backlog.retain_pages(())
        self.backlog.release(NEVER)

    # -- entries

    def replicate(self, now_ns: int, last: int) -> None:
        """Send each follower the entries up to `last` that flow control allows.

        Followers at the same index share one message object, which is encoded only once.
        """
        built: dict[int, BuiltAppend] = {}
        for peer in self.peers:
            if peer.state is PROBE:
                if peer.next == 1 and self.hidden_through:
                    self.begin_snapshot(now_ns, peer)
                elif not peer.paused and peer.next <= last + 1:
                    self.send_append(now_ns, peer, last, built)
            else:
                while peer.next <= last and peer.state is REPLICATE:
                    if peer.inflight and not self.may_pipeline(peer):
                        break
                    if not self.send_append(now_ns, peer, last, built):
                        break

    def may_pipeline(self, peer: Progress) -> bool:
        """Return True if flow control allows another Append to a follower that has some in flight."""
        return (
            len(peer.inflight) < self.options.max_inflight_messages
            and peer.inflight_bytes < self.options.max_inflight_bytes
        )

    def send_append(self, now_ns: int, peer: Progress, last: int, built: dict[int, BuiltAppend]) -> bool:
        """Send one Append and return True, unless its entries must first be read or need a snapshot."""
        first, log = peer.next, self.log
        ready = built.get(first)
        if ready is None:
            if first <= log.base:
                return self.send_compacted(now_ns, peer)
            entries, size_bytes = log.slice(first, last, self.options.max_append_bytes)
            message = self.append(self.term, first - 1, log.term(first - 1), log.commit, entries)
            ready = built[first] = (message, first - 1 + len(entries), size_bytes)
        self.disk.send(peer.node, ready[0])
        peer.on_append_sent(ready[1], ready[2], now_ns)
        peer.commit_sent = log.commit
        return True

    def on_ack(self, now_ns: int, peer: Progress, match: int) -> bool:
        """Handle a follower's acknowledgement up to `match`. Return True if its match index advanced."""
        advanced = peer.on_ack(match)
        if peer.state is not REPLICATE:
            self.leave_probe(now_ns, peer)
        elif peer.next <= self.log.last:
            self.has_pending_sends = True
        return advanced

    def on_received(self, peer: Progress, received: int) -> None:
        """Handle a heartbeat's report that a follower has matched the log up to `received`.

        An idle follower that reports less than it acknowledged has restarted. It has the entries, but cannot
        commit them until a probe shows that they match our log.
        """
        peer.received = received
        if received < peer.match and peer.state is REPLICATE and not peer.inflight:
            peer.become_probe(peer.match + 1)
            self.has_pending_sends = True

    def leave_probe(self, now_ns: int, peer: Progress) -> None:
        """Switch a follower to pipelining if its probe found a match or its snapshot was installed.

        If the log has meanwhile been compacted past that snapshot, start another one.
        """
        transfer = peer.transfer
        if peer.match >= self.backlog.base if transfer is not None else peer.match + 1 >= peer.next:
            peer.become_replicate()
            self.has_pending_sends = True
        elif transfer is not None and 0 < transfer.index <= peer.match:
            peer.was_outrun |= peer.match < self.backlog.oldest
            self.begin_snapshot(now_ns, peer)  # The log was compacted past it meanwhile.

    def on_append_rejected(self, peer: Progress, rejected: int, hint: int, hint_term: int) -> None:
        """Handle a rejected Append: schedule a probe at the last entry that both logs may share
        (Raft 5.3).
        """
        # Ignore stale rejections, which refer to an Append that has been superseded.
        if peer.state is SNAPSHOT or (peer.state is REPLICATE and rejected <= peer.match):
            return
        if peer.state is PROBE and rejected != max(peer.next - 1, 1):
            return
        if hint == rejected:
            hint -= 1  # That entry just failed. A higher hint marks the start of the follower's log.
        self.probe_from(peer, hint, hint_term, rejected <= peer.match)

    def probe_from(self, peer: Progress, index: int, term: int, retracts: bool = False) -> None:
        """Schedule a probe for a matching entry at or below (index, term).

        `retracts` means that the follower has lost entries that it had acknowledged.
        """
        if index > self.log.base:
            index = self.log.last_at_or_below(index, term)
        else:
            index = self.backlog.last_at_or_below(peer.node, index, term)
        if retracts:
            peer.lower_match(index)
        peer.become_probe(index + 1)
        self.has_pending_sends = True

    def retransmit(self, now_ns: int, last: int) -> None:
        """Retry timed-out snapshot chunks, and mark timed-out Appends for resending by `replicate`.

        Silent followers are skipped. Call on each heartbeat.
        """
        options = self.options
        if self.backlog.size_bytes:
            self.release_backlog(now_ns)
        for peer in self.peers:
            peer.pace.sample(now_ns, peer.match, last)
            peer.was_outrun = peer.was_outrun and self.is_far_behind(peer)
            if now_ns - peer.last_contact_ns >= self.silence_timeout_ns:
                continue
            if peer.transfer is not None:
                since_ns = peer.transfer.progress_ns
                if peer.transfer.overdue(now_ns) and not self.in_transit(peer.node, since_ns):
                    peer.transfer.on_timeout()
                    self.send_chunk(now_ns, peer)
            elif peer.overdue(now_ns, options.retry_ns) and not self.in_transit(peer.node, peer.sent_ns):
                known = peer.next if peer.state is PROBE else peer.match + 1
                peer.become_probe(min(max(known, peer.received + 1), last + 1))
                self.has_pending_sends = True

    def min_retained_index(self, now_ns: int) -> int:
        """Return the index after which live followers still need entries."""
        silent_ns = self.silence_timeout_ns
        needs = [peer.retain_after for peer in self.peers if now_ns - peer.last_contact_ns < silent_ns]
        return min(needs, default=self.log.commit)

    def on_clients_waiting(self, now_ns: int, node: NodeId) -> None:
        """For the next `EAGER_COMMIT_NS`, have each new commit index sent to `node` at once, because its
        clients are waiting.
        """
        if (peer := self.progress.get(node)) is not None:
            peer.eager_commit_until_ns = now_ns + EAGER_COMMIT_NS

    # -- the backlog

    def compact(self, now_ns: int, index: int, keep_bytes: int) -> None:
        """Compact the log up to at most `index`, and let the backlog keep the entries.

        The log keeps `keep_bytes`, and up to `max_log_bytes` for live followers that need no backlog yet.
        """
        log, backlog, most_bytes = self.log, self.backlog, self.options.max_log_bytes
        served = self.served_followers(now_ns)
        far_behind = [peer for peer in served if self.is_far_behind(peer)]
        held = self.min_retained_index(now_ns)
        if backlog.max_bytes > most_bytes:
            live = [peer for peer in served if now_ns - peer.last_contact_ns < self.silence_timeout_ns]
            held = min((peer.match for peer in live if peer not in far_behind), default=log.commit)
        needed = min((peer.retain_after for peer in served), default=NEVER)
        backlog.keep(needed, log.compactable(index, held, keep_bytes, most_bytes))
        log.shorten(index, held, keep_bytes, most_bytes)
        for peer in served:
            if peer.retain_after < backlog.base and peer in far_behind:
                peer.was_outrun = True

    def is_far_behind(self, peer: Progress) -> bool:
        """Return True if a follower is being sent a snapshot or the backlog."""
        return peer.transfer is not None or peer.presumed_match < self.log.base

    def served_followers(self, now_ns: int) -> list[Progress]:
        """Return the followers for which entries are kept: awaited ones that can continue from them."""
        return [
            peer
            for peer in self.peers
            if (peer.transfer is None or peer.transfer.index)
            and max(peer.retain_after, peer.presumed_match) >= self.backlog.base
            and self.is_awaited(peer, now_ns - peer.last_contact_ns)
        ]

    def is_awaited(self, peer: Progress, silent_ns: int) -> bool:
        """Return True if entries are worth keeping for a follower that has been silent for `silent_ns`."""
        waits = peer.transfer is not None if self.backlog.keep_bytes else self.is_far_behind(peer)
        return silent_ns < (BACKLOG_SILENCE_NS if waits else self.silence_timeout_ns)

    def release_backlog(self, now_ns: int) -> None:
        """Release the backlog once no follower needs it. Until then, `compact` does so in large parts."""
        readers = [peer.node for peer in self.served_followers(now_ns) if self.is_far_behind(peer)]
        self.backlog.retain_pages(readers)
        if not readers:
            self.backlog.release(NEVER)

    def send_compacted(self, now_ns: int, peer: Progress) -> bool:
        """Send one Append from the backlog and return True, or else start to read it or a snapshot."""
        first, commit = peer.next, self.log.commit
        if first <= self.backlog.base:
            self.begin_snapshot(now_ns, peer)
            return False
        if (page := self.backlog.page(peer.node, first)) is None:
            return False
        max_bytes = min(self.options.max_append_bytes, self.backlog.block_bytes)
        entries, size_bytes = page.slice(first, page.last, max_bytes)
        self.disk.send(peer.node, self.append(self.term, first - 1, page.term(first - 1), commit, entries))
        peer.on_append_sent(first - 1 + len(entries), size_bytes, now_ns)
        peer.commit_sent = commit
        return True

    def on_backlog_read(self, request: BacklogRead, page: Log | None) -> None:
        """Continue with the page that the host has read."""
        self.backlog.on_read(request, page)
        self.has_pending_sends |= bool(self.peers)

    # -- snapshots

    def begin_snapshot(self, now_ns: int, peer: Progress) -> None:
        """Start sending a snapshot to a follower that has diverged or needs compacted entries."""
        peer.become_snapshot(self.options.snapshot_retry_ns)
        self.disk.history.remember("snapshot to", now_ns, peer.node)
        self.send_chunk(now_ns, peer)

    def send_chunk(self, now_ns: int, peer: Progress) -> None:
        """Send the snapshot chunks that the window allows, and ask the host to read further ones."""
        transfer = peer.transfer
        assert transfer is not None
        while (chunk := transfer.next_chunk(now_ns)) is not None:
            members = chunk.members or self.members
            place = (self.term, chunk.index, chunk.term, members)
            self.disk.send(peer.node, self.install(*place, chunk.cursor, chunk.next_cursor, chunk.data))
        if (request := transfer.next_read(peer.node)) is not None:
            self.disk.effects.snapshot.append(request)

    def snapshot_chunk(self, now_ns: int, request: SnapshotRead, chunk: SnapshotChunk | None) -> None:
        """Send a follower the snapshot chunk that the host has read, or restart the transfer if the snapshot
        is gone.
        """
        peer = self.progress.get(request.peer)
        if peer is not None and (transfer := peer.transfer) is not None:
            base = max(self.backlog.base, self.hidden_through if peer.next == 1 else 0)
            peer.was_outrun |= 0 < transfer.index < self.backlog.oldest
            transfer.on_chunk_read(now_ns, request, chunk, base)
            self.send_chunk(now_ns, peer)

    def on_snapshot_reply(self, now_ns: int, peer: Progress, message: SnapshotReply) -> None:
        """Continue a snapshot transfer from the cursor that the follower requests."""
        peer.last_contact_ns = now_ns
        if peer.transfer is not None:
            peer.transfer.on_reply(now_ns, message.index, message.cursor)
            self.send_chunk(now_ns, peer)

    # -- introspection

    def find_violation(self) -> str:
        """Describe a violated invariant of any follower's progress, or return ""."""
        for peer in self.peers:
            if violation := peer.find_violation(self.log.last):
                return f"follower {peer.node}: {violation}"
            if peer.commit_sent > self.log.commit:
                return f"follower {peer.node} was sent commit {peer.commit_sent}, above {self.log.commit}"
        return ""

    def status(self) -> dict[str, Any]:
        """Return each follower's progress as JSON-compatible values."""
        return {
            str(peer.node): {
                "state": peer.state.name.lower(),
                "match": peer.match,
                "lag": peer.lag(self.log.last),
                "next": peer.next,
                "inflight": len(peer.inflight),
                "inflight_bytes": peer.inflight_bytes,
            }
            for peer in self.peers
        }
