"""The coordinator's state for a cross-shard transaction, and for a batch of such transactions."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Sequence

import msgspec

from comity.node.clients.connection import ClientRequest, Connection
from comity.node.runtime.errors import REPLY_NOT_STORED
from comity.node.runtime.spans import ActiveSpan
from comity.store.machine.lock_checks import key_accesses
from comity.store.payloads.batches import SET_SPELLINGS
from comity.store.scripts.effects import Read

MAX_BATCHED_TXN_BYTES = 4096
"""Transactions larger than this are never batched with others."""

_decode_replies = msgspec.msgpack.Decoder(list[bytes]).decode


class TxnParticipant(msgspec.Struct, eq=False):
    """One replication group's part of a cross-shard transaction: its commands and watched keys."""

    commands: list[list[bytes]] = []
    reply_positions: list[int] = []
    """The position of each command's reply in `Txn.replies`."""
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


class Txn(msgspec.Struct, eq=False):
    """One client's cross-shard transaction."""

    request: ClientRequest
    participants: dict[int, TxnParticipant]
    """The participants' parts, by group number."""
    replies: list[bytes]
    """The reply to each command. It is b"" until the command's group has returned it."""
    combine_replies: Callable[[list[bytes]], bytes]
    """Combines the replies of the commands into the reply to the client."""
    requeue: Callable[[], None]
    """Puts the command back in the client's queue, to be routed again after its keys have migrated."""
    version: int
    """The catalogue version with which the keys were routed to groups."""
    reexecute: Callable[[Collection[bytes]], None] | None = None
    """Re-executes a transaction whose writes depend on the values that it read. The argument is the keys that
    `TxnWaitQueue` has reserved for the transaction.
    """
    reserved_keys: Collection[bytes] = ()
    """The keys that `TxnWaitQueue` has already reserved for this transaction, so that other transactions of
    this node wait for them.
    """
    retry_count: int = 0
    """The number of earlier attempts that were aborted."""
    unbatched: bool = False
    """True if the transaction must not be batched, because its failure would abort the whole batch."""

    def final_reply(self) -> bytes:
        """Return the reply to the client of a committed transaction."""
        known = all(part.answered or not part.reply_positions for part in self.participants.values())
        return self.combine_replies(self.replies) if known else REPLY_NOT_STORED

    def batch_key(self) -> Hashable:
        """Return a key that is equal for transactions that may share a batch, or None to run unbatched."""
        if self.unbatched or self.reexecute is not None or self.request.size > MAX_BATCHED_TXN_BYTES:
            return None
        # A single conflicting key aborts a whole batch, so retries are batched only if their keys in the
        # first group are the same.
        first = (
            tuple(sorted(next(iter(self.participants.values())).keys_to_lock)) if self.retry_count else None
        )
        return (*self.participants, self.request.connection.protocol, self.version, first)


class TxnBatch(msgspec.Struct, eq=False):
    """Transactions that commit as one, in list order: each group votes once on the whole batch."""

    txns: list[Txn]
    locked_keys: dict[int, list[bytes]]
    """The keys that stay locked until a group learns the outcome, by group number."""
    abort_reason: bytes = b""
    """The reply with which a participant voted to abort, or b""."""
    trace: ActiveSpan | None = None

    def prepare_payload(self, number: int) -> tuple[list[Read], Sequence[Sequence[bytes]]]:
        """Return the watched key versions and the commands for a group's prepare request."""
        if len(self.txns) == 1:
            part = self.txns[0].participants[number]
            return part.watches, part.commands
        return [], [args for txn in self.txns for args in txn.participants[number].commands]

    def record_replies(self, number: int, reply: bytes, session: Connection) -> None:
        """Store the command replies that came with a group's vote to commit, and the vote's position in
        `session`, in each transaction of the batch.
        """
        replies = iter(_decode_replies(reply.partition(b"\r\n")[2][:-2]))
        for txn in self.txns:
            part = txn.participants[number]
            for position in part.reply_positions:
                txn.replies[position] = next(replies)
            part.answered = True
            txn.request.connection.session_tokens |= session.session_tokens
            txn.request.connection.written |= session.written
