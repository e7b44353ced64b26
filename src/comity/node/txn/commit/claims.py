"""Extends each node's queue of cross-shard transactions to the whole cluster, for contended keys only.

Every transaction takes a timestamp from a Lamport clock, and those of a round share one (see `wait_queue`).
A round that meets a conflict claims its keys: its node announces them with the timestamp, and other nodes
keep their later transactions away from them. The oldest never waits, so there is no deadlock (Lamport's
bakery, without its wait for acknowledgements).

Safety does not depend on claims, because the groups still validate and lock. A claim is a lease, so that of a
failed node ends by itself.

Commands outside this queue, and those on all keys, could wait forever behind the overlapping locks of plain
pipelines. Their node then claims `WHOLE_GROUP`, and for a moment all pipelines visit their groups in turn.
"""

from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate

from comity.node.groups.peers import Peers
from comity.node.runtime.context import NodeContext
from comity.node.runtime.deadlines import SteadyProgress
from comity.node.runtime.messages import core as messages
from comity.node.txn.retries import groups_to_hold
from comity.node.txn.transaction import Transaction
from comity.protocols.two_phase import Name
from comity.replica import NEVER
from comity.store.state.txn_table import WHOLE_GROUP
from comity.units import MILLISECOND_NS

RENEWAL_NS = 200 * MILLISECOND_NS
LEASE_NS = 3 * RENEWAL_NS
"""How long a peer's claims stay valid unless it repeats them."""
LINGER_NS = 20 * MILLISECOND_NS
"""How long a change may stay unannounced if no peer claims its keys, and no conflict has caused it."""
MAX_ANNOUNCED_BYTES = 32 << 10
"""The total size of the keys in one announcement. Those with the oldest timestamps go first."""


@dataclass(eq=False)
class Claims:
    """The keys that this node's transactions have claimed, and those that its peers have announced."""

    context: NodeContext
    peers: Peers
    hold_writes: Callable[[set[int]], None]
    """Sets the groups whose other writes all nodes hold back for this node's transactions."""
    deadline_ns: int = NEVER
    """When `announce` must be called again."""
    _clock: int = 0
    _own: dict[Transaction, Collection[bytes]] = field(default_factory=dict)
    _locking: dict[Name, tuple[int, list[bytes]]] = field(default_factory=dict)
    """The timestamp and the keys of each batch with claims that holds locks, which outlast its replies."""
    _next_round: int = 0
    """The timestamp of the round that takes further transactions, or 0."""
    _announced: dict[bytes, int] = field(default_factory=dict)
    has_news: bool = False
    """Whether there are changes that have not been announced."""
    _is_urgent: bool = False
    """Whether a conflict has caused any of them."""
    _is_changed: bool = False
    _commits: int = 0
    _claims_all_until_ns: int = 0
    _remote: dict[int, tuple[messages.KeyClaims, int]] = field(default_factory=dict)
    """Each peer's announcement that has any keys, with the end of its lease."""

    def __post_init__(self) -> None:
        self._progress = SteadyProgress(self.context, self.context.deadlines)

    def __contains__(self, txn: Transaction) -> bool:
        return txn in self._own

    def __iter__(self) -> Iterator[Transaction]:
        return iter(self._own)

    @property
    def has_locks(self) -> bool:
        """Whether a batch with claims holds locks, for which other nodes probably wait."""
        return bool(self._locking)

    def assign_timestamp(self, txn: Transaction) -> None:
        """Give a new transaction its place in the queue."""
        if not txn.timestamp:
            txn.timestamp = self._clock = self._clock + 1

    def join_round(self, txn: Transaction) -> None:
        """Give a transaction the place of this node's next round, which it keeps through its retries."""
        if not self._next_round:
            self._next_round = self._clock = self._clock + 1
        txn.timestamp, txn.is_in_round = self._next_round, True

    def close_round(self, txn: Transaction) -> None:
        """Let no more transactions join the round of one that starts. They would starve the other nodes."""
        if txn.timestamp == self._next_round:
            self._next_round = 0

    def claim(self, txn: Transaction, keys: Collection[bytes]) -> None:
        """Claim keys until a transaction ends, in place of those that it has claimed before."""
        if self._own.get(txn) is not keys:
            self._is_urgent |= txn.conflicts > 0 and txn not in self._own
            self._own[txn], self._is_changed = keys, True

    def claim_all_keys(self) -> None:
        """Ask the plain pipelines of all nodes to take no locks for a moment."""
        self._claims_all_until_ns = self.context.now_ns + RENEWAL_NS // 2
        if WHOLE_GROUP not in self._announced:
            self._is_changed = self._is_urgent = True

    @property
    def are_all_keys_claimed(self) -> bool:
        """Whether any node has recently called `claim_all_keys`."""
        now_ns = self.context.now_ns
        return WHOLE_GROUP in self._announced or any(
            WHOLE_GROUP in theirs.timestamps and now_ns < until_ns
            for theirs, until_ns in self._remote.values()
        )

    def give_up_place(self, txn: Transaction) -> None:
        """Withdraw a transaction's claims. If it is queued again, it joins the next round."""
        self._is_changed |= self._own.pop(txn, None) is not None
        txn.is_in_round = False

    def on_prepared(self, name: Name, txns: Sequence[Transaction], keys: Collection[list[bytes]]) -> None:
        """Extend the claims of a batch's transactions until `on_unlocked`."""
        if self._own and (timestamps := [txn.timestamp for txn in txns if txn in self._own]):
            self._locking[name] = min(timestamps), [key for each in keys for key in each]
            self._is_changed = True

    def on_unlocked(self, name: Name) -> None:
        """End the claims of a batch."""
        self._is_changed |= self._locking.pop(name, None) is not None

    def claimed_before(self, timestamp: int, keys: set[bytes]) -> set[bytes]:
        """Return those of `keys` on which a peer goes before this node's transactions with `timestamp`."""
        found: set[bytes] = set()
        for peer, (theirs, _) in self._remote.items():
            timestamps, limit = theirs.timestamps, timestamp + (peer < self.context.node)
            found.update([key for key in keys.intersection(timestamps) if timestamps[key] < limit])
        return found

    def on_committed(self, txn: Transaction) -> None:
        """Count a success, which shows the waiting peers that the queue advances."""
        self._commits += txn in self._own

    def on_announcement(self, peer: int, theirs: messages.KeyClaims) -> None:
        """Replace a peer's claims. If it has committed, restart the deadlines of those who waited for it."""
        before, _ = self._remote.pop(peer, (theirs, 0))
        if before.commits != theirs.commits:
            behind = [
                txn.request.arrived_ns
                for txn, keys in self._own.items()
                if any(before.timestamps.get(key, NEVER) <= txn.timestamp for key in keys)
            ]
            if behind:
                self._progress.on_progress(min(behind))
        if theirs.timestamps:
            self._remote[peer] = theirs, self.context.now_ns + LEASE_NS + self.context.timeout_extension.ns
        self._clock = max(self._clock, theirs.clock)
        self._is_changed |= self.has_news

    def announce(self) -> None:
        """Drop the claims that have ended, and send this node's to its peers if they are changed or due."""
        context = self.context
        if self._remote:
            self._remote = {peer: each for peer, each in self._remote.items() if each[1] > context.now_ns}
        is_due = context.now_ns >= self.deadline_ns
        if not (self._own or self._is_changed or is_due):
            return
        live = {txn: keys for txn, keys in self._own.items() if not txn.request.done}
        if len(live) == len(self._own) and not (self._is_changed or is_due):
            return
        self._own, self._is_changed = live, False
        self.hold_writes({number for txn in live if txn.changed_groups for number in groups_to_hold(txn)})
        timestamps = self._oldest_timestamps()
        changed = {key for key, _ in timestamps.items() ^ self._announced.items()}
        if is_due or self._is_urgent or self.claimed_before(NEVER, changed):
            self._announced, self.has_news, self._is_urgent = timestamps, False, False
            self.deadline_ns = context.now_ns + RENEWAL_NS if timestamps else NEVER
            payload = messages.encode(messages.KeyClaims(timestamps, self._clock, self._commits))
            for peer in sorted(self.peers.up):
                context.send(peer, 0, messages.KIND_KEY_CLAIMS, payload)
        elif changed:
            self.has_news, self.deadline_ns = True, min(self.deadline_ns, context.now_ns + LINGER_NS)

    def _oldest_timestamps(self) -> dict[bytes, int]:
        rounds: dict[int, set[bytes]] = {}
        for timestamp, keys in [
            *self._locking.values(),
            *[(txn.timestamp, own) for txn, own in self._own.items()],
        ]:
            rounds.setdefault(timestamp, set()).update(keys)
        timestamps = {WHOLE_GROUP: 0} if self.context.now_ns < self._claims_all_until_ns else {}
        room = MAX_ANNOUNCED_BYTES
        for timestamp in sorted(rounds):
            new = sorted(rounds[timestamp].difference(timestamps))
            sizes = [0, *accumulate(map(len, new))]
            count = bisect_right(sizes, room) - 1
            timestamps.update(dict.fromkeys(new[:count], timestamp))
            room -= sizes[count]
        return timestamps
