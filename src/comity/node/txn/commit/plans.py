"""What each group has to do for a cross-shard transaction, and for a batch of such transactions."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Sequence

import msgspec

from comity.node.clients.connection import Connection
from comity.node.groups.base import GroupHandle
from comity.node.groups.router import KeyRouter
from comity.node.runtime.errors import REPLY_NOT_STORED
from comity.node.runtime.spans import ActiveSpan
from comity.node.txn.transaction import Transaction
from comity.replica import NEVER
from comity.store.commands.once_receipts import encode_receipt
from comity.store.commands.two_phase import encoded_commands
from comity.store.machine.lock_checks import key_accesses
from comity.store.payloads.batches import SET_SPELLINGS
from comity.store.scripts.effects import Read
from comity.units import MILLISECOND_NS

MAX_BATCHED_TXN_BYTES = 4096
"""Transactions larger than this are never batched with others."""
MIN_VOTE_PATIENCE_NS = 20 * MILLISECOND_NS
"""A group's vote is not overdue until at least this long after the latest vote on the same batch."""

_decode_replies = msgspec.msgpack.Decoder(list[bytes]).decode


class Part(msgspec.Struct, eq=False):
    """One replication group's part of a cross-shard transaction: its commands and watched keys."""

    group: GroupHandle
    commands: list[list[bytes]] = []
    reply_positions: list[int] = []
    """The position of each command's reply in `CommitPlan.replies`."""
    watches: list[Read] = []
    answered: bool = False
    """Whether the group has returned the replies of its commands in the current attempt."""
    keys_to_lock: Collection[bytes] = ()
    """The keys that the group will lock, as far as the commands' arguments show."""

    def compute_locks(self) -> Collection[bytes]:
        """Compute, store and return the keys that the group will lock: the watched keys and the keys that the
        commands name.
        """
        named = {watch[0] for watch in self.watches}
        for args in self.commands:
            if args[0] in SET_SPELLINGS:
                named.add(args[1])
            else:
                named.update([key for keys, _ in key_accesses(args) for key in keys or ()])
        self.keys_to_lock = named
        return named


class Parts(dict[int, Part]):
    """The parts of a transaction, by group number."""

    def of(self, group: GroupHandle) -> Part:
        """Return a group's part, which is created if it is missing."""
        return self.get(group.number) or self.setdefault(group.number, Part(group))

    def add_receipt(self, router: KeyRouter, txn: Transaction) -> None:
        """If a transaction has a request ID, make one group keep its `reply`. No command may follow."""
        if txn.once is not None:
            request, (database, key) = txn.once
            receipt = encode_receipt(request, txn.request.connection.protocol, txn.reply)
            self.of(router.tables[database].route_key(key)).commands.append(receipt)

    @property
    def groups(self) -> list[GroupHandle]:
        """The groups to which the parts were routed."""
        return [part.group for part in self.values()]


class CommitPlan(msgspec.Struct, eq=False):
    """A cross-shard transaction, split among its groups."""

    txn: Transaction
    parts: dict[int, Part]
    """The parts by group number, in the order in which a retry locks them."""
    replies: list[bytes]
    """The reply to each command. It is b"" until the command's group has returned it."""
    combine_replies: Callable[[list[bytes]], bytes]
    """Combines the replies of the commands into the reply to the client."""
    version: int
    """The catalogue version with which the keys were routed to groups."""
    reexecute: Callable[[Transaction, int], None] | None = None
    """If the writes depend on the values that were read: executes a transaction again, from a given time."""
    followers: Sequence[Transaction] = ()
    """The transactions that ran after `txn` on the same fetched keys. The parts include their writes."""
    unbatched: bool = False
    """True if the transaction must not be batched, because its failure would abort the whole batch."""
    replica_set: Hashable = None
    """If this attempt may share a batch with transactions on other shards, the `GroupHandle.replica_set` of
    all its groups.
    """
    has_cached_rows: bool = False
    """Whether the execution has used the cache of an external backend."""
    on_read: Callable[[CommitPlan], None] | None = None
    """Called when a lock-free read has added to `replies`. It may end the transaction."""
    awaits_unlock: bool = False
    """Whether the reply waits until the groups have applied the writes. After a DEL, the client's next
    write then finds the memory free.
    """

    def __post_init__(self) -> None:
        self.parts = dict(sorted(self.parts.items()))

    def may_blame_cache(self, error: bytes) -> bool:
        """Return whether stale rows may have caused an error. A backend checks its limits before versions."""
        return self.has_cached_rows and error.startswith(b"-ERR")

    @property
    def unanswered(self) -> list[Transaction]:
        """The plan's transactions whose clients still wait."""
        return [txn for txn in (self.txn, *self.followers) if not txn.request.done]

    @property
    def has_replies(self) -> bool:
        """Whether the groups have returned all replies that the client needs."""
        return all(part.answered or not part.reply_positions for part in self.parts.values())

    def final_reply(self) -> bytes:
        """Return the reply to the client of a committed transaction."""
        return self.combine_replies(self.replies) if self.has_replies else REPLY_NOT_STORED

    def common_replica_set(self) -> Hashable:
        """Return the `GroupHandle.replica_set` of the groups, or None if they have none in common."""
        found = {part.group.replica_set() for part in self.parts.values()}
        return found.pop() if len(found) == 1 else None

    def may_be_batched(self) -> bool:
        """Return whether the transaction is small, and unlikely to fail on its own."""
        return not (self.unbatched or self.reexecute or self.txn.request.size > MAX_BATCHED_TXN_BYTES)

    def batch_key(self) -> Hashable:
        """Return a key that is equal for transactions that may share a batch, or None to run unbatched."""
        protocol = self.txn.request.connection.protocol
        if self.replica_set is not None:
            return self.replica_set, protocol, self.version
        if not self.may_be_batched():
            return None
        # A single conflicting key aborts a whole batch, so retries are batched only if their keys in the
        # first group are the same.
        first = tuple(sorted(next(iter(self.parts.values())).keys_to_lock)) if self.txn.conflicts else None
        return (*self.parts, protocol, self.version, first)


class TxnBatch(msgspec.Struct, eq=False):
    """Transactions that commit as one, in list order: each group votes once on the whole batch."""

    plans: list[CommitPlan]
    plans_by_group: dict[int, list[CommitPlan]] = {}
    """The transactions that have a part in each group, by group number."""
    locked_keys: dict[int, list[bytes]] = {}
    """The keys that stay locked until a group learns the outcome, by group number."""
    prepares: dict[int, list[bytes]] = {}
    """By group number, the latest prepare request, if it has replaced `Part.commands`. Its long arguments may
    be views of the log entry; see `InflightBatch.release_arguments`.
    """
    abort_reason: bytes = b""
    """The reply with which a participant voted to abort, or b""."""
    aborted_by: int = 0
    """The number of that participant."""
    lost_votes: frozenset[int] = frozenset()
    """The groups that may have voted, although the request for their vote has failed."""
    is_forgotten: bool = False
    """Whether the protocol has ended without the outcome, which only `MissedOutcomes` can still supply."""
    trace: ActiveSpan | None = None
    began_ns: int = 0
    overdue_ns: int = NEVER
    """The time from which the groups that have not voted count as stalled."""

    def __post_init__(self) -> None:
        for plan in self.plans:
            for number, part in plan.parts.items():
                self.plans_by_group.setdefault(number, []).append(plan)
                self.locked_keys.setdefault(number, []).extend(part.keys_to_lock)

    @property
    def unanswered(self) -> list[Transaction]:
        """The batch's transactions whose clients still wait."""
        return [txn for plan in self.plans for txn in plan.unanswered]

    def on_vote(self, now_ns: int) -> None:
        """Expect the remaining votes. A busy node or a distant quorum delays this one too, so the time that
        it has taken sets the scale.
        """
        self.overdue_ns = now_ns + max(2 * (now_ns - self.began_ns), MIN_VOTE_PATIENCE_NS)

    def prepare_payload(self, number: int) -> tuple[list[Read], Sequence[Sequence[bytes]] | msgspec.Raw]:
        """Return the watched key versions and the commands for a group's prepare request."""
        if len(self.plans) == 1:
            part = self.plans[0].parts[number]
            earlier = self.prepares.get(number)
            return part.watches, part.commands if earlier is None else encoded_commands(earlier)
        return [], [args for plan in self.plans_by_group[number] for args in plan.parts[number].commands]

    def replace_commands(self, number: int, prepare: list[bytes]) -> int:
        """Keep a group's commands only in its prepare request, unless a retry would need them. Return the
        number of bytes that this frees.
        """
        plan = self.plans[0]
        if plan.reexecute is None:
            return 0
        self.prepares[number], plan.parts[number].commands = prepare, []
        return len(encoded_commands(prepare))

    def record_replies(self, number: int, reply: bytes, session: Connection) -> None:
        """Store the command replies that came with a group's vote to commit, and the vote's position in
        `session`, in each transaction of the batch.
        """
        replies, start = _decode_replies(reply.partition(b"\r\n")[2][:-2]), 0
        for plan in self.plans_by_group[number]:
            part = plan.parts[number]
            for at, position in enumerate(part.reply_positions, start):
                plan.replies[position] = replies[at]
            start += len(part.commands)  # An MSET has commands, but needs none of their replies.
            part.answered = True
            for txn in (plan.txn, *plan.followers):
                txn.request.connection.session.include(session.session)
