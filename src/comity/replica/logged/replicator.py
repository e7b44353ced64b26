"""Replication: the replicas that are sent a log, how far each has followed it, and what is sent again."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from comity.replica.effects import NodeId, SnapshotChunk, SnapshotRead
from comity.replica.logged.durable import DurableLog
from comity.replica.logged.messages import Append, InstallSnapshot, SnapshotReply
from comity.replica.logged.options import LogOptions
from comity.replica.logged.progress import PROBE, REPLICATE, SNAPSHOT, Progress

AWAITED_NS = 1_000_000_000
"""How long a follower that forwards requests is told of commits at once, after the last."""

Built = tuple[Append, int, int]
"""An Append, the index of its last entry, and the bytes of its entries."""


class Replicator:
    """The replicas that this one sends its log to, each with its `Progress`.

    Nothing is sent while a turn's stimuli come in. At its end `replicate` sends each what it lacks.
    """

    def __init__(
        self,
        node: NodeId,
        log: DurableLog,
        options: LogOptions,
        append: Callable[..., Append],
        install: Callable[..., InstallSnapshot],
        silent_ns: int,
    ) -> None:
        self.node = node
        self.log = log
        self.disk = log.disk
        self.options = options
        self.append, self.install = append, install
        self.silent_ns = silent_ns
        """A follower that was not heard of for so long is sent nothing again, and no log is kept for it."""
        self.members = b""
        """The membership that goes with a snapshot whose own never changed."""
        self.term = 0
        """The term under which the log is sent."""
        self.progress: dict[NodeId, Progress] = {}
        self.peers: tuple[Progress, ...] = ()
        """The same without this replica itself."""
        self.pending = False
        """Whether the end of this turn may have something to send."""

    def gather(self, now_ns: int, nodes: Iterable[NodeId], next_index: int) -> None:
        """Send the log to these nodes from now on; to new ones from `next_index`, where theirs is not
        known."""
        known = self.progress
        self.progress = {node: known.get(node) or Progress(node, next_index, now_ns) for node in nodes}
        self.peers = tuple(peer for node, peer in self.progress.items() if node != self.node)
        self.pending = True

    def part(self) -> None:
        """Send the log to nobody."""
        self.progress, self.peers, self.pending = {}, (), False

    # -- entries

    def replicate(self, now_ns: int, last: int) -> None:
        """Send each follower what it lacks up to `last`: the same object to all that stand at the same
        entry."""
        options = self.options
        built: dict[int, Built] = {}
        for peer in self.peers:
            if peer.state is PROBE:
                if not peer.paused and peer.next <= last + 1:
                    self.send_append(now_ns, peer, last, built)
            else:
                while (
                    peer.next <= last
                    and peer.state is REPLICATE
                    and len(peer.inflight) < options.max_inflight_messages
                    and peer.inflight_bytes < options.max_inflight_bytes
                    and not (peer.inflight and peer.next <= self.log.commit)
                ):
                    self.send_append(now_ns, peer, last, built)

    def send_append(self, now_ns: int, peer: Progress, last: int, built: dict[int, Built]) -> None:
        """Send one Append, or begin a snapshot where the log no longer holds what comes next."""
        first, log = peer.next, self.log
        ready = built.get(first)
        if ready is None:
            if first <= log.base:
                self.begin_snapshot(now_ns, peer)
                return
            most = self.options.max_append_bytes
            if first <= log.commit:
                missing = log.size_bytes * (last + 1 - first) // (last - log.base)
                most = min(most, peer.pace.portion(missing))
            entries, size_bytes = log.slice(first, last, most)
            message = self.append(self.term, first - 1, log.term(first - 1), log.commit, entries)
            ready = built[first] = (message, first - 1 + len(entries), size_bytes)
        self.disk.send(peer.node, ready[0])
        peer.sent(ready[1], ready[2], now_ns)
        peer.commit_sent = log.commit

    def acknowledged(self, now_ns: int, peer: Progress, match: int) -> bool:
        """The follower's log is durable and the same up to `match`; whether that is news."""
        news = peer.acknowledged(match)
        if peer.state is not REPLICATE:
            self.leave_probe(now_ns, peer)
        elif peer.next <= self.log.last:
            self.pending = True
            if news and not peer.inflight:
                peer.pace.answered(now_ns - peer.sent_ns)
        return news

    def leave_probe(self, now_ns: int, peer: Progress) -> None:
        """Send ahead, if the logs are known to match now, or the snapshot has arrived."""
        transfer = peer.transfer
        if peer.match >= self.log.base if transfer is not None else peer.match + 1 >= peer.next:
            peer.become_replicate()
            self.pending = True
        elif transfer is not None and 0 < transfer.index <= peer.match:
            self.begin_snapshot(now_ns, peer)  # The log was compacted past it meanwhile.

    def back_track(self, peer: Progress, rejected: int, hint: int, hint_term: int) -> None:
        """The logs differ at the rejected entry. Go back to the last entry that both may hold: the hint,
        or where this log's term there is later, to before that term (Raft 5.3)."""
        if peer.state is SNAPSHOT or (peer.state is REPLICATE and rejected <= peer.match):
            return
        if peer.state is PROBE and rejected != max(peer.next - 1, 1):
            return
        if hint == rejected:
            hint -= 1  # That very entry did not fit. A hint beyond it is where the follower's log begins.
        self.probe_from(peer, hint, hint_term, rejected <= peer.match)

    def probe_from(self, peer: Progress, index: int, term: int, retracts: bool = False) -> None:
        """The follower's log may be the same up to (index, term): find out. retracts: whether it lacks what
        it has acknowledged."""
        if index > self.log.base:
            index = self.log.last_at_or_below(index, term)
        if retracts:
            peer.retract(index)
        peer.become_probe(index + 1)
        self.pending = True

    def retransmit(self, now_ns: int, last: int) -> None:
        """On the heartbeat grid: send again what was not answered in time, to those that say anything at
        all."""
        options = self.options
        for peer in self.peers:
            if now_ns - peer.heard_ns >= self.silent_ns:
                continue
            if peer.transfer is not None:
                if peer.transfer.overdue(now_ns):
                    self.send_chunk(now_ns, peer)
            elif (peer.paused or peer.inflight) and peer.overdue(now_ns, options.retry_ns):
                known = peer.next if peer.state is PROBE else peer.match + 1
                peer.become_probe(min(max(known, peer.received + 1), last + 1))
                self.pending = True

    def needed(self, now_ns: int) -> int:
        """Followers that were heard of lately lack the entries after this one."""
        silent_ns = self.silent_ns
        needs = [peer.needs for peer in self.peers if now_ns - peer.heard_ns < silent_ns]
        return min(needs, default=self.log.commit)

    def awaited(self, now_ns: int, node: NodeId) -> None:
        """Clients of this follower wait: for a while it hears of each commit at once."""
        if (peer := self.progress.get(node)) is not None:
            peer.awaited_ns = now_ns + AWAITED_NS

    # -- snapshots

    def begin_snapshot(self, now_ns: int, peer: Progress) -> None:
        """What the follower needs next is not in the log, or its history is another."""
        peer.become_snapshot(self.options.snapshot_retry_ns)
        self.disk.history.remember("snapshot to", now_ns, peer.node)
        self.send_chunk(now_ns, peer)

    def send_chunk(self, now_ns: int, peer: Progress) -> None:
        """Send the chunk that is on its way (again), or ask the host for the next one."""
        transfer = peer.transfer
        assert transfer is not None
        pressing = 2 * self.log.size_bytes > self.options.max_log_bytes
        if (chunk := transfer.chunk) is not None:
            transfer.sent_ns = now_ns
            members = chunk.members or self.members
            place = (self.term, chunk.index, chunk.term, members)
            self.disk.send(peer.node, self.install(*place, chunk.cursor, chunk.next_cursor, chunk.data))
        elif (request := transfer.ask(now_ns, peer.node, pressing)) is not None:
            self.disk.effects.snapshot.append(request)

    def snapshot_chunk(self, now_ns: int, request: SnapshotRead, chunk: SnapshotChunk | None) -> None:
        """The host's answer: send it on, or start again where that snapshot is gone."""
        peer = self.progress.get(request.peer)
        if peer is not None and (transfer := peer.transfer) is not None:
            news = transfer.read(now_ns, request, chunk, self.log.base)
            if news or transfer.chunk is None:
                self.send_chunk(now_ns, peer)

    def snapshot_answered(self, now_ns: int, peer: Progress, message: SnapshotReply) -> None:
        """The receiver says where it is: read on from there."""
        peer.heard_ns = now_ns
        if peer.transfer is not None and peer.transfer.answered(message.index, message.cursor):
            self.send_chunk(now_ns, peer)

    # -- looking inside

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        for peer in self.peers:
            if flaw := peer.flaw(self.log.last):
                return f"follower {peer.node}: {flaw}"
            if peer.commit_sent > self.log.commit:
                return f"follower {peer.node} was told of commit {peer.commit_sent} of {self.log.commit}"
        return ""

    def status(self) -> dict[str, Any]:
        """For people and dashboards."""
        return {
            str(peer.node): {
                "state": peer.state.name.lower(),
                "match": peer.match,
                "next": peer.next,
                "inflight": len(peer.inflight),
                "inflight_bytes": peer.inflight_bytes,
            }
            for peer in self.peers
        }
