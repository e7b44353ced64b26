"""State machine limits: those that must match on all replicas, and those local to one."""

from __future__ import annotations

from functools import lru_cache

import msgspec

MAX_STRING_BYTES = 100 << 20
"""The default of `proto-max-bulk-len`, the longest string: a node holds several copies while it is
written.
"""

MAX_STORED_BYTES = 512 << 20
"""The longest string that may exist, which is the limit of cluster format 1. Snapshots and migrations must be
able to transfer such a string.
"""

FORMAT_1_REQUEST_BYTES = 64 << 20
"""The default limit on a request in format 1, and so the longest string that a gossip keyspace may hold from
that time. Migrations accept such a string, although it exceeds the limit for clients.
"""

COPY_COST_DIVISOR = 16
"""Copying this many bytes costs about as much as generating, logging and flushing one byte, and is charged as
one byte.
"""

KEY_OVERHEAD_BYTES = 200
"""The memory that a key costs beyond its name and value: Python objects and dict slots."""


REPLY_BYTES_PER_SCANNED_KEY = 128
"""Scanning one key takes about as long as producing this many bytes of reply."""

LONG_TRANSACTION_COMMANDS = 10_000
"""From this length on, a transaction's work limits grow with the number of its commands."""


class ReplicatedLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Limits that affect the replicated state. All replicas must agree, so no local setting changes them. The
    methods derive the limits for particular log entries.
    """

    client_answers: int = 64
    """The number of latest replies stored for each CLIENT ONCE session."""
    client_answer_bytes: int = 64 << 10
    """The bytes of replies stored for one client."""
    clients: int = 10_000
    """The number of client sessions. The least recently used one is evicted first."""
    clients_answer_bytes: int = 32 << 20
    """The bytes of replies stored for all clients together."""
    client_id_bytes: int = 128
    """The longest client id."""
    forgotten_ms: int = 24 * 3600 * 1000
    """The minimum time for which an evicted session's tombstone is kept."""
    forgotten_clients: int = 10_000_000
    """The number of session tombstones. At this limit, new sessions are rejected."""
    origins: int = 256
    """The maximum number of proposing nodes, and of Byzantine-mode client sessions, in the batch
    deduplication table.
    """
    node_entries: int = 128
    """The number of elements that a collection holds inline before it is split into B-tree nodes (rows)."""
    reclaimed_per_entry: int = 64
    """Expired keys deleted by one log entry at most."""
    made_per_entry: int = 64 << 20
    """The bytes that one log entry may generate from small inputs.

    This counts SETRANGE padding, copies, old values returned by overwrites, and a fraction of each value
    edited in place (APPEND). A single command may exceed it, up to `answer_bytes`. Later commands in the
    entry are then rejected without effect.
    """
    visited_per_entry: int = 250_000
    """The keys and elements that one log entry may scan. A single command may exceed this; later commands in
    the entry are then rejected without effect.
    """
    answer_bytes: int = 128 << 20
    """The maximum size of a reply built from several values, and of all read replies in one logged batch."""
    string_bytes: int = MAX_STRING_BYTES
    """The longest string that APPEND and SETRANGE make."""
    refuses_forgotten: bool = True
    """Whether CLIENT ONCE refuses a client id that was dropped from the table, or treats it as new."""

    def with_string_bytes(self, size: int) -> ReplicatedLimits:
        """Return the limits for an entry whose strings may have `size` bytes, or these limits for 0."""
        if not size:
            return self
        return msgspec.structs.replace(self, string_bytes=size, answer_bytes=max(self.answer_bytes, size))

    def for_transaction(self, commands: int) -> ReplicatedLimits:
        """Return limits that leave each of a transaction's commands a small share of work, so that a long
        transaction of cheap commands is not cut short. Since cluster format 9.
        """
        if commands < LONG_TRANSACTION_COMMANDS:
            return self
        return msgspec.structs.replace(
            self,
            made_per_entry=self.made_per_entry + 512 * commands,
            visited_per_entry=self.visited_per_entry + 16 * commands,
        )

    def for_checked_writes(self) -> ReplicatedLimits:
        """Return the limits for writes that have passed the limits in a speculative run. They must succeed
        even if `proto-max-bulk-len` was lowered since. Since cluster format 9.
        """
        return _lifted(self)

    def of_format_1(self) -> ReplicatedLimits:
        """Return the looser limits for entries logged in cluster format 1. Replaying them under the current
        limits could reject writes that were already acknowledged.
        """
        unlimited = 1 << 62
        return msgspec.structs.replace(
            self,
            made_per_entry=unlimited,
            visited_per_entry=unlimited,
            answer_bytes=MAX_STORED_BYTES,
            string_bytes=MAX_STORED_BYTES,
            refuses_forgotten=False,
        )


@lru_cache(maxsize=8)
def _lifted(limits: ReplicatedLimits) -> ReplicatedLimits:
    """Return the loose limits of format 1, but with `refuses_forgotten` unchanged."""
    return msgspec.structs.replace(limits.of_format_1(), refuses_forgotten=limits.refuses_forgotten)


class StoreLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The limits of one replica's store."""

    cache_bytes: int = 64 << 20
    """The size of the cache of decoded values, not counting unflushed data."""
    turn_bytes: int = 32 << 20
    """The bytes of values that a leaderless keyspace reads and writes in one event-loop turn."""
    snapshot_views: int = 2
    """The number of snapshots that may be open for other replicas at the same time."""
    replicated: ReplicatedLimits = ReplicatedLimits()
