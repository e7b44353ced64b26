"""Anti-entropy (Dynamo 4.7): with one peer at a time, from the root of the hash tree down to what differs.

A round is a conversation with one message of each side under way: hashes of some nodes of the tree, which of
them differ, and so on down; then for each leaf that differs the keys and digests in a range of it, the
copies that either side lacks, and the acknowledgement that they are durable. Everything is bounded: hashes,
keys and bytes in a message, attempts, rounds begun (one at a time). A lost message is sent again.

A round that was completed means: what either side held when it began, both hold, durably. Collecting
tombstones and leaving a view rely on that, so all of it travels behind the disk.

While a view has outgoing nodes, both memberships are holders. A node has settled when, under this view, a
round with every new node was completed: what it held then, acknowledged under the old view or not, is at all
of them. The view without the outgoing nodes may come when all of them have settled.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec

from comity.protocols.quorum.handoff import Handoff
from comity.protocols.quorum.local_store import LocalStore
from comity.protocols.quorum.messages import Agreed, Compare, Differ, Listing, Missing, Push, Pushed
from comity.protocols.quorum.outbox import Mail
from comity.protocols.quorum.versions import decode_copy
from comity.replica import NEVER, NodeId, SeededRng
from comity.replica.registers import CLIENT

STRIDE = 4
"""Levels of the tree that one exchange goes down."""
ROOT = 1


class Round(msgspec.Struct):
    """A round that this node has begun."""

    number: int
    peer: NodeId
    began_ns: int
    nodes: list[int] = []
    """Nodes of the tree that differ, yet to be gone into."""
    ranges: list[tuple[int, int]] = []
    """(first, last) hashes yet to be listed."""
    step: int = 0
    """The number of the message under way."""
    message: Any = None
    attempts: int = 0
    wanted: list[bytes] = []
    """Keys yet to be pushed."""
    proof: int = 0
    """What the peer calls this round."""

    def awaits(self, sender: NodeId, answer: Differ | Missing | Pushed, kind: type) -> bool:
        """Whether this is the answer to the message under way, which is of that kind."""
        named = (sender, answer.round, answer.step)
        return named == (self.peer, self.number, self.step) and type(self.message) is kind


class AntiEntropy:
    """The round begun here, the answers to those of others, and what completed ones have shown."""

    def __init__(self, random: SeededRng, copies: LocalStore, handoff: Handoff, mail: Mail) -> None:
        self.random = random
        self.copies = copies
        self.handoff = handoff
        self.mail = mail
        self.options = copies.options
        self.placement = copies.placement
        self.report = copies.report
        self.current: Round | None = None
        self.due_ns = NEVER
        self.retry_ns = NEVER
        self.turn_of = 0
        self.agreed: dict[NodeId, int] = {}
        """When the last completed round with a peer began, in this life and under this view."""
        self.heard: dict[NodeId, tuple[int, int, int]] = {}
        """The round a peer is holding with this node: (its number, when it was first heard of, what it is
        called here). The name makes an `Agreed` of an earlier round, or life, recognisable."""
        self.settled = 0
        """The highest epoch whose keys have moved, as far as this replica can tell."""

    # -- moving

    @property
    def moving(self) -> bool:
        """Whether the keys that this node held under the view before are still on their way."""
        return bool(self.placement.view.outgoing) and self.settled < self.placement.view.epoch

    def start_anew(self) -> None:
        """Another view is in force: what rounds of the old one have shown does not count."""
        self.end()
        self.agreed.clear()
        self.heard.clear()

    def has_moved(self) -> bool:
        """Whether all that this node held when it adopted the view is at the nodes that are to hold it."""
        if not self.copies.trees_built or self.copies.strays:
            return False
        view, own = self.placement.view, self.copies.node
        return not view.outgoing or all(node == own or node in self.agreed for node in view.nodes)

    def check_settled(self, now_ns: int) -> None:
        """Settle when all has moved."""
        epoch = self.placement.view.epoch
        if self.settled < epoch and self.has_moved():
            self.settled = epoch
            self.report.remember("settled", now_ns, epoch)

    # -- as the one who begins

    def schedule(self, now_ns: int) -> None:
        """Set the next round: soon while keys move, else a little at random, so that nodes do not march in
        step."""
        pause_ns = self.options.anti_entropy_ns
        pause_ns += 0 if self.moving else self.random.below(pause_ns // 4 + 1)
        self.due_ns = now_ns + (self.options.settle_ns if self.moving else pause_ns)

    def begin(self, now_ns: int) -> None:
        """Begin a round with the next peer in turn that seems to be there; while keys move, with one that
        lacks such a round."""
        self.schedule(now_ns)
        if self.current is not None:
            return
        partners = [node for node in self.placement.nodes if node != self.copies.node]
        if self.moving:
            partners = [node for node in partners if node not in self.agreed] or partners
        if not self.copies.trees_built or not partners or self.copies.node not in self.placement.nodes:
            return
        for _ in partners:
            peer = partners[self.turn_of % len(partners)]
            self.turn_of += 1
            if peer not in self.handoff.suspected:
                break
        self.current = Round(self.copies.stamps.next_number(), peer, now_ns)
        self.report.count("rounds_begun")
        self.compare(now_ns, self.current, [ROOT])

    def tell(self, now_ns: int, current: Round, kind: type, *fields: Any) -> None:
        """Send the next message of the round."""
        current.step += 1
        current.message = kind(self.placement.view.epoch, current.number, current.step, *fields)
        current.attempts = 0
        self.retry_ns = now_ns + self.options.retry_ns
        self.mail.acknowledge(current.peer, current.message)

    def retry(self, now_ns: int) -> None:
        """Nobody has answered: ask once more, or give up; the next round begins anew."""
        current = self.current
        assert current is not None
        current.attempts += 1
        if current.attempts >= self.options.round_attempts:
            self.handoff.suspect(now_ns, current.peer)
            self.report.count("rounds_given_up")
            self.end()
            return
        self.retry_ns = now_ns + self.options.retry_ns
        self.mail.acknowledge(current.peer, current.message)

    def end(self) -> None:
        """Nothing is under way."""
        self.current = None
        self.retry_ns = NEVER

    def compare(self, now_ns: int, current: Round, nodes: list[int]) -> None:
        """Ask which of these nodes of the tree differ."""
        self.tell(now_ns, current, Compare, nodes, self.copies.forest.hashes(current.peer, nodes))

    def on_differ(self, now_ns: int, sender: NodeId, differ: Differ) -> None:
        """Go into the nodes that differ."""
        current, forest = self.current, self.copies.forest
        if current is None or not current.awaits(sender, differ, Compare):
            return
        current.proof = current.proof or differ.proof
        if not set(differ.nodes) <= set(current.message.nodes):
            self.report.drop(sender, differ, "a node that was not asked about")
            return
        for node in differ.nodes:
            if forest.leaf(node):
                current.ranges.append(forest.bounds(node))
            else:
                current.nodes.append(node)
        self.go_on(now_ns, current)

    def go_on(self, now_ns: int, current: Round) -> None:
        """Do the next thing in the round; ranges first, so that what waits stays short."""
        if current.ranges:
            self.list_range(now_ns, current)
            return
        nodes: list[int] = []
        while current.nodes and len(nodes) + (1 << STRIDE) <= self.options.compare_nodes:
            nodes.extend(self.copies.forest.below(current.nodes.pop(), STRIDE))
        if nodes:
            self.compare(now_ns, current, nodes)
            return
        agreed = Agreed(self.placement.view.epoch, current.number, current.proof)
        self.mail.acknowledge(current.peer, agreed)
        self.end()
        self.complete(current.peer, current.began_ns)

    def list_range(self, now_ns: int, current: Round) -> None:
        """Tell the keys and digests of the first part of a range that differs."""
        first, last = current.ranges[-1]
        keys: list[bytes] = []
        digests: list[int] = []
        end, before = last, -1
        for position, key, cell in self.shared_cells(current.peer, first, last):
            full = len(keys) >= self.options.sync_keys or (keys and self.copies.cells.full)
            if full and position > before:
                end = position - 1
                break
            keys.append(key)
            digests.append(decode_copy(cell).digest(key))
            before = position
        self.tell(now_ns, current, Listing, first, end, keys, digests)

    def on_missing(self, now_ns: int, sender: NodeId, missing: Missing) -> None:
        """Take what this node lacks, push what the peer wants."""
        current = self.current
        if current is None or not current.awaits(sender, missing, Listing):
            return
        first, last = current.ranges[-1]
        listed = current.message
        if not first <= missing.last <= listed.last or len(missing.keys) != len(missing.cells):
            self.report.drop(sender, missing, "not the range that was listed")
            return
        self.take_all(now_ns, sender, missing)
        if missing.last >= last:
            current.ranges.pop()
        else:
            current.ranges[-1] = (missing.last + 1, last)
        listing = dict.fromkeys(listed.keys)
        current.wanted = [key for key in missing.wanted if key in listing]
        self.push(now_ns, current)

    def push(self, now_ns: int, current: Round) -> None:
        """Send the next of the copies that the peer wants."""
        if not current.wanted:
            self.go_on(now_ns, current)
            return
        keys: list[bytes] = []
        cells: list[bytes] = []
        size = 0
        while current.wanted and (not keys or size < self.options.sync_bytes):
            key = current.wanted.pop(0)
            cell = self.copies.cells.get(CLIENT + key)
            if cell is not None:
                keys.append(key)
                cells.append(cell)
                size += len(key) + len(cell)
        self.report.count("keys_pushed", len(keys))
        self.tell(now_ns, current, Push, keys, cells)

    def on_pushed(self, now_ns: int, sender: NodeId, pushed: Pushed) -> None:
        """The copies are durable there."""
        current = self.current
        if current is not None and current.awaits(sender, pushed, Push):
            self.push(now_ns, current)

    # -- as the one who is asked

    def on_compare(self, now_ns: int, sender: NodeId, compare: Compare) -> None:
        """Tell which hashes are others here, once all that is held is in the trees."""
        nodes = compare.nodes
        bottom = 2 << self.options.merkle_depth
        if len(nodes) != len(compare.hashes) or len(nodes) > self.options.compare_nodes:
            self.report.drop(sender, compare, "hashes without nodes")
        elif any(not 0 < node < bottom for node in nodes):
            self.report.drop(sender, compare, "a node outside of the tree")
        elif self.copies.trees_built:
            heard = self.heard.get(sender)
            if heard is None or heard[0] != compare.round:
                name = self.copies.stamps.next_number()
                heard = self.heard[sender] = (compare.round, now_ns, name)
            mine = self.copies.forest.hashes(sender, nodes)
            differing = [
                node for node, ours, theirs in zip(nodes, mine, compare.hashes, strict=True) if ours != theirs
            ]
            answer = Differ(compare.epoch, compare.round, compare.step, differing, heard[2])
            self.mail.acknowledge(sender, answer)

    def on_listing(self, now_ns: int, sender: NodeId, listing: Listing) -> None:
        """Send what the peer lacks of that range, and ask for what this node lacks."""
        if len(listing.keys) != len(listing.digests) or listing.last < listing.low:
            self.report.drop(sender, listing, "digests without keys")
            return
        options, copies = self.options, self.copies
        theirs = dict(zip(listing.keys, listing.digests, strict=True))
        wanted = dict.fromkeys(key for key in theirs if copies.node in self.placement.holders(key))
        keys: list[bytes] = []
        cells: list[bytes] = []
        size, before, end = 0, -1, listing.last
        for position, key, cell in self.shared_cells(sender, listing.low, listing.last):
            full = len(keys) >= options.sync_keys or size >= options.sync_bytes
            if position > before and (full or (before >= 0 and copies.cells.full)):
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
        wants = [key for key in wanted if listing.low <= copies.position_of(key) <= end]
        answer = Missing(listing.epoch, listing.round, listing.step, end, keys, cells, wants)
        self.mail.acknowledge(sender, answer)

    def on_push(self, now_ns: int, sender: NodeId, push: Push) -> None:
        """Take the copies that this node wanted."""
        if len(push.keys) != len(push.cells):
            self.report.drop(sender, push, "keys without copies")
            return
        self.take_all(now_ns, sender, push)
        self.mail.acknowledge(sender, Pushed(push.epoch, push.round, push.step))

    def on_agreed(self, now_ns: int, sender: NodeId, agreed: Agreed) -> None:
        """The round that a peer began is complete."""
        number, began_ns, proof = self.heard.get(sender, (0, 0, 0))
        if number == agreed.round and self.proves(proof, agreed):
            del self.heard[sender]
            self.complete(sender, began_ns)

    def proves(self, proof: int, agreed: Agreed) -> bool:
        """Whether the round named was compared with what this life of the replica holds."""
        return proof == agreed.proof

    # -- both

    def complete(self, peer: NodeId, began_ns: int) -> None:
        """Remember since when this node and a peer are known to have had the same."""
        self.report.count("rounds")
        self.agreed[peer] = max(began_ns, self.agreed.get(peer, began_ns))

    def agreed_since(self, key: bytes, since_ns: int) -> bool:
        """Whether a round with every other node of the key's list began after that."""
        own = self.copies.node
        return not self.placement.view.outgoing and all(
            node == own or self.agreed.get(node, -1) > since_ns for node in self.placement.holders(key)
        )

    def shared_cells(self, peer: NodeId, first: int, last: int) -> Iterator[tuple[int, bytes, bytes]]:
        """(hash, key, cell) of the keys in a range that this node and a peer hold together."""
        for position, cell_key, cell in self.copies.cells.walk(first):
            if position > last:
                return
            if cell_key[:1] == CLIENT:
                key = cell_key[1:]
                holders = self.placement.holders(key)
                if peer in holders and self.copies.node in holders:
                    yield position, key, cell

    def take_all(self, now_ns: int, sender: NodeId, message: Missing | Push) -> None:
        """Merge the copies that a round has brought."""
        for key, cell in zip(message.keys, message.cells, strict=True):
            copy = self.copies.legal(sender, message, cell)
            if copy is not None and self.copies.accept(now_ns, sender, message, key, copy):
                self.report.count("keys_moved")

    # -- looking inside

    def staleness_ns(self, now_ns: int) -> int:
        """How long ago the oldest of the last rounds with each peer began: what a peer was told before is
        here, too. -1 where a round with one of them is still to come."""
        others = [node for node in self.placement.nodes if node != self.copies.node]
        if any(node not in self.agreed for node in others):
            return -1
        return now_ns - min((self.agreed[node] for node in others), default=now_ns)

    def flaw(self) -> str:
        """What contradicts itself; empty where nothing does."""
        current = self.current
        if (current is None) != (self.retry_ns == NEVER):
            return "a round without a deadline, or a deadline without a round"
        if current is not None and (current.peer == self.copies.node or not self.copies.trees_built):
            return "a round with itself, or without trees"
        if self.settled > self.placement.view.epoch:
            return f"settled {self.settled} is ahead"
        return ""
