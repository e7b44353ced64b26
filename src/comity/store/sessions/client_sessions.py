"""Client sessions: exactly-once execution of requests that carry a client ID and a sequence number.

This follows RIFL (Lee, Park, Kejriwal, Matsushita, Ousterhout: "Implementing Linearizability at Large Scale
and Low Latency", 2015). The first attempt is executed and its reply is stored with the data; retries get the
stored reply. Storage is bounded. A retry whose reply was evicted gets an indeterminate error and is never
executed again. `expired_sessions` distinguishes an evicted client from a new one.

From format 8 on, requests are recorded as `receipts`, which carry a digest of the command. Replies recorded
earlier have no digest. They stay beside the receipts and are matched by sequence alone.
"""

import sys
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from itertools import filterfalse, takewhile

import msgspec

from comity.store.errors import CommandError
from comity.store.limits import ReplicatedLimits
from comity.store.sessions.channels import (
    SMALL_CHANNEL_BYTES,
    TICKET_PROTOCOL,
    Channels,
    may_be_awaited,
    newest_ticket,
)
from comity.store.sessions.expired_sessions import ExpiredSessions
from comity.store.sessions.receipts import BELOW_WINDOW, Receipt, Receipts, StoredReceipts, scope_of

UNKNOWN_CLIENT = (
    b"INDETERMINATE this client id is not known in this keyspace, or no longer: whether the request was "
    b"carried out before cannot be told; nothing was done now, begin again with a new client id and "
    b"sequence 1"
)
TOO_MANY_FORGOTTEN = (
    b"TRYAGAIN too many clients that number their requests have come and gone: nothing was done; "
    b"use a client id for many requests, or try again in some hours"
)
ANSWER_DROPPED = b"INDETERMINATE the request was carried out once, but its answer is no longer kept"

StoredReply = tuple[int, bytes | None]
"""A stored reply as (RESP version, bytes). The bytes are None if the reply was too large to keep."""


class ClientRecord(msgspec.Struct, array_like=True, gc=False):
    """The stored form of one client's session; see `ClientRow`."""

    last: int
    """The highest sequence number among the requests recorded without a digest."""
    used: int
    """The session table's logical clock at the last use of this session, for LRU eviction."""
    answers: dict[int, StoredReply]
    """The replies recorded without a digest, by sequence number."""
    receipts: StoredReceipts | None = None
    """The requests recorded with a digest of their command, from format 8 on."""


class ClientRow:
    """The session of one client: its highest sequence number, its LRU position and its latest replies.

    `answers` maps sequence numbers to replies, oldest first. Requests recorded with a digest of their command
    are in `receipts` instead, and do not count towards this object's highest sequence number and byte total.
    """

    __slots__ = ("answers", "checked_at_import", "last_sequence", "last_used_tick", "receipts", "reply_bytes")

    def __init__(self) -> None:
        self.last_sequence = 0
        self.last_used_tick = 0
        self.answers: dict[int, StoredReply] = {}
        self.reply_bytes = 0
        self.receipts: Receipts | None = None
        self.checked_at_import = -1
        """The number of tombstone imports (see `ExpiredSessions`) at which this client was last found to have
        no tombstone. The lookup is repeated only after another import.
        """

    def record(self) -> ClientRecord:
        """Return a copy of the session for storage, unaffected by later changes."""
        receipts = None if self.receipts is None else self.receipts.stored()
        return ClientRecord(self.last_sequence, self.last_used_tick, self.answers.copy(), receipts)


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(ClientRecord).decode


class SessionTable:
    """The exactly-once client sessions of one group, least recently used first."""

    __slots__ = ("changed_clients", "channels", "expired", "limits", "lru_clock", "reply_bytes", "rows")

    evicts_clients = True
    """Whether the number of rows is limited."""

    def __init__(self, limits: ReplicatedLimits, forgotten: ExpiredSessions) -> None:
        self.limits = limits
        self.expired = forgotten
        """The tombstones of evicted sessions."""
        self.rows: OrderedDict[bytes, ClientRow] = OrderedDict()
        self.channels = Channels()
        self.lru_clock = 0
        """A logical clock that advances with each use of a session, and defines the LRU order."""
        self.reply_bytes = 0
        self.changed_clients: dict[bytes, None] = {}
        """The clients whose sessions were updated or evicted since the last flush, as an ordered set."""

    def __len__(self) -> int:
        return len(self.rows)

    def find(self, client: bytes, sequence: int, now_ms: int) -> StoredReply | None:
        """Return the stored reply to a request, or None if the request is new and should be executed.

        Raise `CommandError` if it must not be executed, for example because its earlier outcome is unknown.
        """
        row = self.rows.get(client)
        if row is None:
            if sequence != 1 or (self.limits.refuses_forgotten and self.expired.contains(client, now_ms)):
                raise CommandError(UNKNOWN_CLIENT)
            if self.expired.full:
                raise CommandError(TOO_MANY_FORGOTTEN)
            return None
        if row.receipts is not None:
            raise CommandError(BELOW_WINDOW)  # Without a digest, a retry looks like a new request.
        return self._find_answer(row, sequence)

    def _find_answer(self, row: ClientRow, sequence: int) -> StoredReply | None:
        kept = row.answers.get(sequence)
        if kept is not None:
            if kept[1] is None:
                raise CommandError(ANSWER_DROPPED)
            return kept
        if sequence <= row.last_sequence - self.limits.client_answers:
            raise CommandError(BELOW_WINDOW)
        return None

    def knows(self, client: bytes, now_ms: int) -> bool:
        """Return whether a client has a session or a tombstone. Only a log entry may call this."""
        return self.rows.get(client) is not None or self.expired.contains(client, now_ms)

    def receipts(self, client: bytes) -> Receipts | None:
        """Return a client's records of executed requests, or None if it has none that carry a
        command digest.
        """
        row = self.rows.get(client)
        return None if row is None else row.receipts

    def find_request(
        self, client: bytes, sequence: int, scope: int, digest: bytes, now_ms: int
    ) -> StoredReply | None:
        """Return the stored reply to a request, or None if it should be executed, by the rules of cluster
        format 8.

        A new client may start at any sequence number, and a retry must have the same command digest. Raise
        `CommandError` if the request must not be executed.
        """
        row = self.rows.get(client)
        if row is None:
            return self.find(client, 1, now_ms)
        receipts = row.receipts
        if receipts is not None:
            receipt = receipts.find(sequence, scope, digest)
            if receipt is not None:
                if receipt.reply is None:
                    raise CommandError(ANSWER_DROPPED)
                return receipt.protocol, receipt.reply
            receipts.check_new(sequence, scope)
            if sequence in row.answers and receipts.highest_evicted_sequence(scope):
                raise CommandError(BELOW_WINDOW)  # That answer may belong to another keyspace.
        if row.last_sequence and (kept := self._find_answer(row, sequence)) is not None:
            return kept
        # The row may be incomplete: one source of a migration knew the client, and another had forgotten it.
        self.expired.expire(now_ms)
        if row.checked_at_import != self.expired.import_count:
            if self.expired.contains(client, now_ms):
                raise CommandError(UNKNOWN_CLIENT)
            row.checked_at_import = self.expired.import_count
        return None

    def record(self, client: bytes, receipt: Receipt, now_ms: int) -> None:
        """Record a request that was just executed, with its digest."""
        receipts = self._touch_and_get_receipts(client)
        before = receipts.reply_bytes
        receipts.add(receipt, self.limits.client_answers, self.limits.client_answer_bytes)
        self.reply_bytes += receipts.reply_bytes - before
        self._enforce_limits(now_ms)

    def replace_receipts(self, client: bytes, receipt: Receipt, now_ms: int) -> None:
        """Make a ticket's `receipt` the only one of its channel, whatever its size."""
        receipts, size = self._touch_and_get_receipts(client), len(receipt.reply or b"")
        self.reply_bytes += size - receipts.reply_bytes
        receipts.own_receipts, receipts.reply_bytes = {(receipt.sequence, receipt.scope): receipt}, size
        receipts.inherited_receipts.clear()
        if not self.rows[client].last_sequence:
            self.channels.add(client, size)
        self._enforce_limits(now_ms)

    def _count_if_channel(self, client: bytes) -> None:
        row = self.rows[client]
        if row.receipts is not None and not row.last_sequence and _are_tickets(row.receipts):
            self.channels.add(client, row.receipts.reply_bytes)

    def drop_replies(self, channel: bytes) -> None:
        """Drop the replies of a channel. Its receipts stay."""
        receipts = self._touch_and_get_receipts(channel)
        self.reply_bytes -= receipts.reply_bytes
        receipts.drop_replies(0)
        self._count_if_channel(channel)

    def drop_all_replies(self, clients: list[bytes]) -> None:
        """Drop every reply of these clients. The requests stay recorded, so none is executed again."""
        for client in clients:
            row = self._touch_session(client)
            row.answers = {sequence: (protocol, None) for sequence, (protocol, _) in row.answers.items()}
            self.reply_bytes -= row.reply_bytes
            row.reply_bytes = 0
            if row.receipts is not None:
                self.drop_replies(client)

    def _touch_and_get_receipts(self, client: bytes) -> Receipts:
        row = self._touch_session(client)
        if row.receipts is None:
            row.receipts = Receipts()
        return row.receipts

    def _touch_session(self, client: bytes) -> ClientRow:
        if (row := self.rows.get(client)) is None:
            row = self.rows[client] = ClientRow()
        else:
            self.rows.move_to_end(client)
            if client in self.channels.sizes:
                self.channels.discard(client)  # The caller counts it again if it remains a channel.
        row.last_used_tick = self.lru_clock = self.lru_clock + 1
        self.changed_clients[client] = None
        return row

    def store_reply(self, client: bytes, sequence: int, protocol: int, answer: bytes, now_ms: int) -> None:
        """Store the reply to a request that was just executed, without a digest (before format 8)."""
        row = self.rows.get(client)
        oldest, kept = sequence - self.limits.client_answers, (protocol, answer)
        if row is None or sequence != row.last_sequence + 1 or row.answers.get(oldest) != kept:
            self._store_replies(client, {sequence: kept}, sequence, now_ms)
            return
        # Fast path for a steady writer: the reply replaces an equal one, so no size changes.
        self.rows.move_to_end(client)
        row.last_used_tick = self.lru_clock = self.lru_clock + 1
        row.last_sequence, row.answers[sequence], self.changed_clients[client] = (
            sequence,
            row.answers.pop(oldest),
            None,
        )

    def _store_replies(self, client: bytes, answers: dict[int, StoredReply], last: int, now_ms: int) -> None:
        row = self._touch_session(client)
        before = row.reply_bytes
        row.answers.update(answers)
        for _, answer in answers.values():
            row.reply_bytes += len(answer or b"")
        if last > row.last_sequence:
            self._advance_window(row, last)
        if row.reply_bytes > self.limits.client_answer_bytes:
            self._drop_replies(row)
        self.reply_bytes += row.reply_bytes - before
        self._enforce_limits(now_ms)

    def _enforce_limits(self, now_ms: int) -> None:
        """Evict the least recently used rows. A channel displaces no client, and stays while it may be
        awaited. Nodes reuse channels, so those are about as many as the requests in flight.
        """
        limits, channels = self.limits, self.channels.sizes
        while len(self.rows) > limits.clients and channels:
            oldest = next(iter(channels))
            if may_be_awaited(self.receipts(oldest) or (), now_ms):
                break
            self._evict_client(oldest, now_ms)
        while len(self.rows) - len(channels) > limits.clients or (
            self.reply_bytes - self.channels.reply_bytes > limits.clients_answer_bytes
            and len(self.rows) - len(channels) > 1
        ):
            self._evict_client(next(filterfalse(channels.__contains__, self.rows)), now_ms)

    def merge(self, client: bytes, record: ClientRecord, now_ms: int) -> None:
        """Merge a client's session from a migration source into this table."""
        row = self.rows.get(client) or ClientRow()
        last = max([row.last_sequence, *record.answers])
        passed = last - self.limits.client_answers
        new = record.answers
        if row.answers:
            new = {
                sequence: kept
                for sequence, kept in sorted(new.items())
                if sequence > passed and sequence not in row.answers
            }
        if new:
            self._store_replies(client, new, last, now_ms)
        if record.receipts is not None:
            receipts = self._touch_and_get_receipts(client)
            before = receipts.reply_bytes
            is_channel = _are_tickets([*receipts, *record.receipts.own, *record.receipts.inherited])
            max_bytes = sys.maxsize if is_channel else self.limits.client_answer_bytes
            receipts.inherit(record.receipts, self.limits.client_answers, max_bytes)
            if is_channel and receipts.reply_bytes > SMALL_CHANNEL_BYTES:
                receipts.drop_replies(0, spared=newest_ticket(receipts))
            self.reply_bytes += receipts.reply_bytes - before
            self._count_if_channel(client)
            self._enforce_limits(now_ms)

    def sessions_used_since(self, used: int) -> list[tuple[bytes, ClientRecord]]:
        """Return the sessions used after the table's logical clock had the value `used`, least recently used
        first.
        """
        found = [
            (client, row.record())
            for client, row in takewhile(
                lambda item: item[1].last_used_tick > used, reversed(self.rows.items())
            )
        ]
        return found[::-1]

    def _advance_window(self, row: ClientRow, last: int) -> None:
        """Make `last` the highest sequence number, and remove the replies that are now too far behind it."""
        window = self.limits.client_answers
        passed: Iterable[int] = range(row.last_sequence - window + 1, last - window + 1)
        if last - row.last_sequence > 1:
            passed = [sequence for sequence in row.answers if sequence <= last - window]
        for sequence in passed:
            _, answer = row.answers.pop(sequence, (0, None))
            row.reply_bytes -= len(answer or b"")
        row.last_sequence = last

    def _drop_replies(self, row: ClientRow) -> None:
        """Discard the contents of the oldest replies until the session is within its byte limit."""
        for sequence, (protocol, answer) in row.answers.items():
            if answer is not None:
                row.answers[sequence] = (protocol, None)
                row.reply_bytes -= len(answer)
                if row.reply_bytes <= self.limits.client_answer_bytes:
                    return

    def _evict_client(self, client: bytes, now_ms: int) -> None:
        row = self.rows.pop(client)
        self.channels.discard(client)
        self.reply_bytes -= row.reply_bytes + (0 if row.receipts is None else row.receipts.reply_bytes)
        self.changed_clients[client] = None
        self.expired.add(client, now_ms)

    # -- persistence

    def begin_flush(self) -> list[tuple[bytes, ClientRecord | None]]:
        """Return copies of the sessions that changed since the last flush, with None for evicted ones."""
        changed, self.changed_clients = self.changed_clients, {}
        return [(client, self._record(client)) for client in changed]

    def _record(self, client: bytes) -> ClientRecord | None:
        row = self.rows.get(client)
        return None if row is None else row.record()

    def load(self, records: Iterator[tuple[bytes, bytes]], uses: int) -> None:
        """Restore the table from stored (client ID, encoded record) pairs, in any order."""
        self.lru_clock = uses
        rows = [(client, _decode(data)) for client, data in records]
        for client, record in sorted(rows, key=lambda row: row[1].used):
            row = self.rows[client] = ClientRow()
            row.last_sequence, row.last_used_tick, row.answers = record.last, record.used, record.answers
            row.reply_bytes = sum(len(answer or b"") for _, answer in record.answers.values())
            self.reply_bytes += row.reply_bytes
            if record.receipts is not None:
                row.receipts = Receipts(record.receipts)
                self.reply_bytes += row.receipts.reply_bytes
                self._count_if_channel(client)

    def records(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield (client ID, encoded record) for every session, least recently used first."""
        for client, row in self.rows.items():
            yield client, encode_record(row.record())


def _are_tickets(receipts: Iterable[Receipt]) -> bool:
    return {receipt.protocol for receipt in receipts} == {TICKET_PROTOCOL}


def encode_record(record: ClientRecord) -> bytes:
    """Encode a client session for the storage engine."""
    return _encode(encodable_record(record))


def encodable_record(record: ClientRecord) -> object:
    """Return a session record in the form to encode. One without receipts becomes the three-field tuple that
    cluster formats before 8 use.
    """
    return record if record.receipts is not None else (record.last, record.used, record.answers)


def convert_for_keyspace_migration(record: ClientRecord, prefix: bytes) -> ClientRecord:
    """Convert a record that migrates between the keyspace with key prefix `prefix` and another keyspace.

    Replies without a digest may belong to either keyspace, so they must not be replayed. They are dropped,
    and retries up to their highest sequence get an indeterminate error for keys with that prefix.
    """
    if not record.last:
        return record
    stored, scope = record.receipts or StoredReceipts([], [], {}), scope_of([prefix])
    floors = {**stored.floors, scope: max(record.last, stored.floors.get(scope, 0))}
    return ClientRecord(0, record.used, {}, StoredReceipts(stored.own, stored.inherited, floors))
