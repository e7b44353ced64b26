"""Anti-entropy (Dynamo 4.7): compare Merkle trees with one peer at a time and exchange the keys that differ.

A round consists of requests and responses, enough at a time to fill the link. The initiator descends the
tree (`Compare`, `Differ`). For each leaf that differs it lists keys and digests (`Listing`, `Missing`) and
sends the copies that the peer lacks (`Push`, `Pushed`). Message sizes and retransmissions are bounded, and a
node initiates one round at a time.

After a completed round, both nodes durably hold every shared key that either held when the round began.
Tombstone collection and membership changes rely on that, so every message of a round waits for fsync.

While a view has outgoing nodes, both the old and the new membership are replicas. A node has *settled* once
it has completed a round with every new member under this view: all its data, acknowledged under the old view
or not, is then on the new members. The outgoing nodes may be removed when all of them have settled.
"""

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from comity.protocols.quorum.handoff import Handoff
from comity.protocols.quorum.messages import Agreed, Compare, Differ, Listing, Missing, Push, Pushed
from comity.protocols.quorum.versions import decode_copy
from comity.replica import NEVER, NodeId, SeededRng
from comity.replica.logged.chunk_window import ChunkWindow
from comity.replica.registers import CLIENT, Handler
from comity.replica.walks import PAUSE, walk_with_pauses

LEVELS_PER_COMPARE = 4
"""Number of tree levels that one `Compare` descends."""
ROOT = 1
"""The number of a Merkle tree's root node."""


class Request(msgspec.Struct):
    """An unanswered request of a round."""

    message: Any
    sent_ns: int
    range_end: int = 0
    """For a `Listing`, the last hash of the range that it begins."""
    was_resent: bool = False


class Round(msgspec.Struct):
    """State of an anti-entropy round that this node initiated."""

    number: int
    peer: NodeId
    began_ns: int
    nodes: list[int] = []
    """Inner tree nodes that differ and whose descendants are still to be compared."""
    ranges: list[tuple[int, int]] = []
    """Inclusive ranges of key hashes that differ and are still to be listed."""
    step: int = 0
    """Sequence number of the latest request."""
    requests: dict[int, Request] = {}
    """The requests in flight, by sequence number."""
    window: ChunkWindow = msgspec.field(default_factory=ChunkWindow)
    attempts: int = 0
    """Number of timeouts since the last response."""
    wanted: list[bytes] = []
    """Keys that the peer asked for and that are still to be pushed."""
    nonce: int = 0
    """The peer's nonce for this round, echoed in `Agreed`."""

    def awaits(self, sender: NodeId, answer: Differ | Missing | Pushed, kind: type) -> bool:
        """Return True if `answer` responds to a request in flight, and that request has type `kind`."""
        request = self.requests.get(answer.step)
        is_ours = (sender, answer.round) == (self.peer, self.number)
        return is_ours and request is not None and type(request.message) is kind

    def on_answered(self, now_ns: int, step: int) -> None:
        """Forget a request, and adapt the window to its round-trip time."""
        request, self.attempts = self.requests.pop(step), 0
        self.window.on_ack(now_ns - request.sent_ns, request.was_resent)


class AntiEntropy:
    """Initiates and answers anti-entropy rounds, and tracks when each peer was last in sync."""

    def __init__(
        self, random: SeededRng, handoff: Handoff, in_transit: Callable[[NodeId, int], bool]
    ) -> None:
        self.in_transit = in_transit
        self.sent_ns = 0
        """When a request was last sent."""
        self.random = random
        self.copies = copies = handoff.copies
        """This replica's store of versioned values."""
        self.handoff = handoff
        self.outbox = handoff.outbox
        self.options = copies.options
        self.placement = copies.placement
        self.report = copies.report
        self.current_round: Round | None = None
        self.next_round_ns = NEVER
        self.retry_ns = NEVER
        """When to retransmit the requests in flight, or `NEVER`."""
        self.next_peer_index = 0
        self.synced_ns: dict[NodeId, int] = {}
        """Start time of the last completed round with each peer, since this process started and in
        this view.
        """
        self.inbound_rounds: dict[NodeId, tuple[int, int, int]] = {}
        """Rounds initiated by peers: (round number, arrival time of its first message, our nonce). The nonce
        exposes a delayed `Agreed` from an earlier round or from before a restart.
        """
        self.settled = 0
        """The highest view epoch for which this replica has finished copying its keys to their new replicas.
        Never above the current epoch.
        """
        self.handlers: dict[type, Handler] = {
            Compare: self.on_compare,
            Differ: self.on_differ,
            Listing: self.on_listing,
            Missing: self.on_missing,
            Push: self.on_push,
            Pushed: self.on_push_ack,
            Agreed: self.on_agreed,
        }

    # -- rebalancing after a view change

    @property
    def rebalancing(self) -> bool:
        """Whether this node is still copying the keys of the previous view to their new replicas."""
        return bool(self.placement.view.outgoing) and self.settled < self.placement.view.epoch

    def on_view_change(self) -> None:
        """Abort the current round and forget completed ones, which say nothing about the new view."""
        self.end_round()
        self.synced_ns.clear()
        self.inbound_rounds.clear()

    def rebalance_complete(self) -> bool:
        """Return True if every key held when the view was adopted has reached its new replicas."""
        if not self.copies.trees_built or self.copies.stray_keys:
            return False
        view, own = self.placement.view, self.copies.node
        return not view.outgoing or all(node == own or node in self.synced_ns for node in view.nodes)

    def check_settled(self, now_ns: int) -> None:
        """Record the current epoch as settled if rebalancing for its view is complete."""
        epoch = self.placement.view.epoch
        if self.settled < epoch and self.rebalance_complete():
            self.settled = epoch
            self.report.remember("settled", now_ns, epoch)

    # -- initiator

    def schedule_round(self, now_ns: int) -> None:
        """Schedule the next round: soon while rebalancing, otherwise with jitter to desynchronize
        the nodes.
        """
        pause_ns = self.options.anti_entropy_ns
        pause_ns += 0 if self.rebalancing else self.random.below(pause_ns // 4 + 1)
        self.next_round_ns = now_ns + (self.options.settle_ns if self.rebalancing else pause_ns)

    def begin_round(self, now_ns: int) -> None:
        """Start a round with the next unsuspected peer, round-robin. While rebalancing, prefer unsynced
        peers.
        """
        self.schedule_round(now_ns)
        if self.current_round is not None:
            return
        partners = [node for node in self.placement.nodes if node != self.copies.node]
        if self.rebalancing:
            partners = [node for node in partners if node not in self.synced_ns] or partners
        if not self.copies.trees_built or not partners or self.copies.node not in self.placement.nodes:
            return
        # If every peer is suspected, the last one tried is used anyway.
        for _ in partners:
            peer = partners[self.next_peer_index % len(partners)]
            self.next_peer_index += 1
            if peer not in self.handoff.suspected:
                break
        self.current_round = Round(self.copies.stamps.next_id(), peer, now_ns)
        self.report.count("rounds_begun")
        self.compare(now_ns, self.current_round, [ROOT])

    def send_step(self, now_ns: int, current: Round, kind: type, *fields: Any) -> None:
        """Send the round's next request and start its retransmission timer."""
        current.step += 1
        message = kind(self.placement.view.epoch, current.number, current.step, *fields)
        current.requests[current.step] = Request(message, now_ns)
        self.sent_ns, self.retry_ns = now_ns, now_ns + self.options.retry_ns
        self.outbox.send_durable(current.peer, message)

    def retry(self, now_ns: int) -> None:
        """Retransmit the requests in flight. After `round_attempts`, abort and suspect the peer."""
        current = self.current_round
        assert current is not None
        # A suspected peer may never confirm anything, and must not hold up the rounds with the others.
        if self.in_transit(current.peer, self.sent_ns) and current.peer not in self.handoff.suspected:
            self.retry_ns = now_ns + self.options.retry_ns
            return
        self.sent_ns = now_ns
        current.attempts += 1
        if current.attempts >= self.options.round_attempts:
            self.handoff.suspect(now_ns, current.peer)
            self.report.count("rounds_given_up")
            self.end_round()
            return
        self.retry_ns = now_ns + self.options.retry_ns
        current.window.on_timeout()
        for request in current.requests.values():
            request.was_resent = True
            self.outbox.send_durable(current.peer, request.message)

    def end_round(self) -> None:
        """Forget the round that this node initiated, and cancel its retransmission timer."""
        self.current_round = None
        self.retry_ns = NEVER

    def compare(self, now_ns: int, current: Round, nodes: list[int]) -> None:
        """Send the peer our hashes of the given tree nodes."""
        self.send_step(now_ns, current, Compare, nodes, self.copies.forest.hashes(current.peer, nodes))

    def on_differ(self, now_ns: int, sender: NodeId, differ: Differ) -> None:
        """Queue the tree nodes that the peer reports as different, and continue the round."""
        current, forest = self.current_round, self.copies.forest
        if current is None or not current.awaits(sender, differ, Compare):
            return
        current.nonce = current.nonce or differ.proof
        if not set(differ.nodes) <= set(current.requests[differ.step].message.nodes):
            self.report.drop(sender, differ, "a node that was not asked about")
            return
        current.on_answered(now_ns, differ.step)
        # Several peers fill a new replica at once. In the same order, they would all send the same keys.
        for node in self.random.shuffled(differ.nodes):
            if forest.is_leaf(node):
                current.ranges.append(forest.hash_range_of(node))
            else:
                current.nodes.append(node)
        self.advance(now_ns, current)

    def advance(self, now_ns: int, current: Round) -> None:
        """Send the requests that the window allows, or complete the round.

        Differing leaves are listed before more tree nodes are compared, to keep the queues short.
        """
        while current.wanted or current.ranges or current.nodes:
            if len(current.requests) >= (1 if self.copies.cells.full else current.window.chunks):
                break
            if current.wanted:
                self.push(now_ns, current)
            elif current.ranges:
                self.list_range(now_ns, current)
            else:
                self.descend(now_ns, current)
        if current.requests:
            return
        agreed = Agreed(self.placement.view.epoch, current.number, current.nonce)
        self.outbox.send_durable(current.peer, agreed)
        self.end_round()
        self.record_completed_round(current.peer, current.began_ns)

    def descend(self, now_ns: int, current: Round) -> None:
        """Compare the descendants of as many differing tree nodes as fit into a message."""
        nodes: list[int] = []
        while current.nodes and len(nodes) + (1 << LEVELS_PER_COMPARE) <= self.options.compare_nodes:
            nodes.extend(self.copies.forest.descendants(current.nodes.pop(), LEVELS_PER_COMPARE))
        self.compare(now_ns, current, nodes)

    def list_range(self, now_ns: int, current: Round) -> None:
        """Send the keys and digests of as much of the next differing range as fits into a message."""
        first, last = current.ranges.pop()
        keys: list[bytes] = []
        digests: list[int] = []
        end, before = last, -1
        for position, key, cell in self.shared_copies(current.peer, first, last):
            full = len(keys) >= self.options.sync_keys or (keys and self.copies.cells.full)
            # The next listing resumes at a hash, so keys with equal hashes must not be split.
            if cell == PAUSE or (full and position > before):
                end = position - 1
                break
            keys.append(key)
            digests.append(decode_copy(cell).digest(key))
            before = position
        self.send_step(now_ns, current, Listing, first, end, keys, digests)
        current.requests[current.step].range_end = last

    def on_missing(self, now_ns: int, sender: NodeId, missing: Missing) -> None:
        """Merge the copies that the peer sent, and start pushing those that it asked for."""
        current = self.current_round
        if current is None or not current.awaits(sender, missing, Listing):
            return
        request = current.requests[missing.step]
        listed = request.message
        if not listed.low <= missing.last <= listed.last or len(missing.keys) != len(missing.cells):
            self.report.drop(sender, missing, "not the range that was listed")
            return
        self.merge_copies(now_ns, sender, missing)
        current.on_answered(now_ns, missing.step)
        if missing.last < request.range_end:
            current.ranges.append((missing.last + 1, request.range_end))
        listing = dict.fromkeys(listed.keys)
        current.wanted += [key for key in missing.wanted if key in listing]
        self.advance(now_ns, current)

    def push(self, now_ns: int, current: Round) -> None:
        """Send the next batch of versioned values that the peer asked for."""
        keys: list[bytes] = []
        cells: list[bytes] = []
        size = 0
        while current.wanted and len(keys) < self.options.sync_keys and size < self.options.sync_bytes:
            key = current.wanted.pop(0)
            cell = self.copies.cells.get(CLIENT + key)
            if cell is not None:
                keys.append(key)
                cells.append(cell)
                size += len(key) + len(cell)
        self.report.count("keys_pushed", len(keys))
        self.send_step(now_ns, current, Push, keys, cells)

    def on_push_ack(self, now_ns: int, sender: NodeId, pushed: Pushed) -> None:
        """Continue the round now that the peer has persisted the pushed copies."""
        current = self.current_round
        if current is not None and current.awaits(sender, pushed, Push):
            current.on_answered(now_ns, pushed.step)
            self.advance(now_ns, current)

    # -- responder

    def on_compare(self, now_ns: int, sender: NodeId, compare: Compare) -> None:
        """Reply with the tree nodes whose hashes differ here. Stay silent while the trees are being built."""
        nodes = compare.nodes
        bottom = 2 << self.options.merkle_depth
        if len(nodes) != len(compare.hashes) or len(nodes) > self.options.compare_nodes:
            self.report.drop(sender, compare, "hashes without nodes")
        elif any(not 0 < node < bottom for node in nodes):
            self.report.drop(sender, compare, "a node outside of the tree")
        elif self.copies.trees_built:
            inbound = self.inbound_rounds.get(sender)
            if inbound is None or inbound[0] != compare.round:
                name = self.copies.stamps.next_id()
                inbound = self.inbound_rounds[sender] = (compare.round, now_ns, name)
            mine = self.copies.forest.hashes(sender, nodes)
            differing = [
                node for node, ours, theirs in zip(nodes, mine, compare.hashes, strict=True) if ours != theirs
            ]
            answer = Differ(compare.epoch, compare.round, compare.step, differing, inbound[2])
            self.outbox.send_durable(sender, answer)

    def on_listing(self, now_ns: int, sender: NodeId, listing: Listing) -> None:
        """Compare a peer's list of key digests with our data.

        Reply with our versioned values that the peer lacks or holds differently, and with the keys that we
        need from it.
        """
        if len(listing.keys) != len(listing.digests) or listing.last < listing.low:
            self.report.drop(sender, listing, "digests without keys")
            return
        options, copies = self.options, self.copies
        theirs = dict(zip(listing.keys, listing.digests, strict=True))
        wanted = dict.fromkeys(key for key in theirs if copies.node in self.placement.replicas(key))
        keys: list[bytes] = []
        cells: list[bytes] = []
        size, before, end = 0, -1, listing.last
        for position, key, cell in self.shared_copies(sender, listing.low, listing.last):
            full = len(keys) >= options.sync_keys or size >= options.sync_bytes
            if cell == PAUSE or (position > before and (full or (before >= 0 and copies.cells.full))):
                end = position - 1
                break
            before = position
            if theirs.get(key) == decode_copy(cell).digest(key):
                del wanted[key]
                continue
            keys.append(key)
            cells.append(cell)
            size += len(key) + len(cell)
        self.report.count("keys_pushed", len(keys))
        wants = [key for key in wanted if listing.low <= copies.hash_of(key) <= end]
        answer = Missing(listing.epoch, listing.round, listing.step, end, keys, cells, wants)
        self.outbox.send_durable(sender, answer)

    def on_push(self, now_ns: int, sender: NodeId, push: Push) -> None:
        """Merge the pushed copies, and acknowledge them after fsync."""
        if len(push.keys) != len(push.cells):
            self.report.drop(sender, push, "keys without copies")
            return
        self.merge_copies(now_ns, sender, push)
        self.outbox.send_durable(sender, Pushed(push.epoch, push.round, push.step))

    def on_agreed(self, now_ns: int, sender: NodeId, agreed: Agreed) -> None:
        """Record the completion of a round that the peer initiated."""
        number, began_ns, proof = self.inbound_rounds.get(sender, (0, 0, 0))
        if number == agreed.round and self.nonce_matches(proof, agreed):
            del self.inbound_rounds[sender]
            self.record_completed_round(sender, began_ns)

    def nonce_matches(self, proof: int, agreed: Agreed) -> bool:
        """Return True if `agreed` echoes our nonce `proof`, so its round ran against this process and not one
        from before a restart.
        """
        return proof == agreed.proof

    # -- both roles

    def record_completed_round(self, peer: NodeId, began_ns: int) -> None:
        """Record that this node and `peer` have exchanged everything they held at `began_ns`."""
        self.report.count("rounds")
        self.synced_ns[peer] = max(began_ns, self.synced_ns.get(peer, began_ns))

    def synced_since(self, key: bytes, since_ns: int) -> bool:
        """Return True if every other replica of `key` completed a round with us that began after `since_ns`.

        Always False during a membership change.
        """
        own = self.copies.node
        return not self.placement.view.outgoing and all(
            node == own or self.synced_ns.get(node, -1) > since_ns for node in self.placement.replicas(key)
        )

    def shared_copies(self, peer: NodeId, first: int, last: int) -> Iterator[tuple[int, bytes, bytes]]:
        """Yield (hash, key, stored copy) for the keys in a hash range that this node and `peer` both
        replicate. The copy is `PAUSE` where the caller should stop; see `walk_with_pauses`.
        """
        for position, cell_key, cell in walk_with_pauses(self.copies.cells, first):
            if position > last:
                return
            if cell_key == PAUSE:
                yield position, PAUSE, PAUSE
            elif cell_key[:1] == CLIENT:
                key = cell_key[1:]
                replicas = self.placement.replicas(key)
                if peer in replicas and self.copies.node in replicas:
                    yield position, key, cell

    def merge_copies(self, now_ns: int, sender: NodeId, message: Missing | Push) -> None:
        """Validate the copies in an anti-entropy message and merge them into the local store."""
        for key, cell in zip(message.keys, message.cells, strict=True):
            copy = self.copies.decode_for_store(sender, message, cell)
            if copy is not None and self.copies.accept(now_ns, sender, message, key, copy):
                self.report.count("keys_moved")

    # -- introspection

    def staleness_ns(self, now_ns: int) -> int:
        """Return an upper bound on this replica's staleness, or -1 if some peer has never been synced.

        The bound is the age of the oldest among the latest completed rounds with each peer.
        """
        others = [node for node in self.placement.nodes if node != self.copies.node]
        if any(node not in self.synced_ns for node in others):
            return -1
        return now_ns - min((self.synced_ns[node] for node in others), default=now_ns)

    def find_violation(self) -> str:
        """Describe a violated invariant, or return "" if all hold."""
        current = self.current_round
        if (current is None) != (self.retry_ns == NEVER):
            return "the anti-entropy deadline must be set exactly when a round is running"
        if current is not None and (current.peer == self.copies.node or not self.copies.trees_built):
            return "an anti-entropy round has this node as its peer, or has no Merkle trees"
        if self.settled > self.placement.view.epoch:
            return f"the settled epoch {self.settled} exceeds the current epoch"
        return ""
