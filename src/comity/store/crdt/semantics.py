"""Commands of a gossip keyspace as delta-mutators of a join semilattice (Almeida, Shoker & Baquero 2018)."""

from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

from comity.formats.resp import OK, bulk
from comity.formats.versions import SUPPORTED
from comity.store.crdt import cell, cells
from comity.store.crdt.cell_change import Change
from comity.store.crdt.changes import Changes
from comity.store.crdt.commands import CrdtContext
from comity.store.crdt.paged import PAGED, SLICE_BYTES, Header, PagedCells, PagedChanges, header_of
from comity.store.limits import ENCODING_LIMITS
from comity.store.payloads.reclaim import UNFINISHED, Marker, Reclaim
from comity.store.values.logged_rows import LoggedRows

MAX_CACHE_BYTES, CACHED_STATE_OVERHEAD_BYTES = 128 << 10, 128
"""The limit on the encoded size of the cached states, and what each is charged in addition. The limit is
small, because reuse happens only within one operation or one batch of deltas.
"""
MAX_CACHED_STATE_BYTES = 4096
"""Larger states are rare and are not cached."""
MAX_TOMBSTONES = 8
"""A live key may keep this many tombstones, because collecting them rewrites its whole state."""
MAX_INLINE_BYTES = 1024
"""A collection with a larger encoded state is paged."""
MAX_RECLAIMED_ELEMENTS = 1024
"""The most elements that one `Reclaim` removes from a paged key."""
CELL_COST = 10
"""Writing or merging a cell takes about as long as this many elements of a keyspace with a log."""
_OWN_CELL_ONLY = frozenset({cells.OWN_CELL_NAME})

Payload = tuple[int, Sequence[list[bytes]]]
"""A gossip operation: (RESP version of the replies, one client's commands on one key).

Only the resulting deltas are replicated. A payload stays on the receiving node, so it is never encoded.
"""
COPYING_COMMANDS = frozenset({b"SADD", b"HSET", b"ZADD"})
"""The commands with which comity's tools rebuild a collection."""


class CopyPayload(NamedTuple):
    """A `Payload` of one of comity's tools, which apply the size limit of a collection themselves. A restore
    must exceed it if concurrent adds did.
    """

    protocol: int
    commands: Sequence[list[bytes]]


def payload_of(protocol: int, commands: Sequence[list[bytes]]) -> Payload:
    """Pack commands on one key and the RESP version of their replies into an operation for the gossip
    protocol.
    """
    return protocol, commands


def _is_plain_set(commands: Sequence[list[bytes]]) -> bool:
    """Return whether an operation is one SET without options, of a value within the size limit."""
    return (
        len(commands) == 1
        and len(args := commands[0]) == 3
        and args[0] in (b"SET", b"set")
        and len(args[2]) <= cell.MAX_LATTICE_BYTES
    )


def _changes(found: cells.Cells, node: int, counter: int, stamp: int, now_ms: int) -> Changes:
    return (PagedChanges if type(found) is PagedCells else Changes)(found, node, counter, stamp, now_ms)


def _reclaim(changes: Changes) -> bytes:
    """Remove an expired key, or some elements of a large one. Its expiry time stays, and hides the others."""
    if type(changes.cells) is not PagedCells or len(changes.cells) <= MAX_RECLAIMED_ELEMENTS + 1:
        changes.remove()
        return OK
    for name in islice(filter(None, changes.cells), MAX_RECLAIMED_ELEMENTS):
        changes.change_for(name).remove()
    return UNFINISHED


class CrdtSemantics:
    """Implements `replica.keyed.PagedLatticeSemantics` with the Redis commands.

    Each replica checks expiry against its own clock, so replicas can disagree about whether a key exists for
    as long as their clocks differ. Large collections are paged into `rows`, if those are given.
    """

    slice_count = 1 << 8 * SLICE_BYTES

    def __init__(
        self,
        cluster_format: Callable[[], int] = lambda: SUPPORTED.newest,
        encodings: Mapping[str, int] = ENCODING_LIMITS,
        rows: LoggedRows | None = None,
    ) -> None:
        self._rows = rows
        self._cluster_format, self._encodings = cluster_format, encodings
        self._cache: dict[bytes, cells.Cells] = {}
        """A cache of recently decoded states, which must not be modified."""
        self._cache_bytes = 0
        self._large_delta: tuple[bytes, cells.Cells] | None = None
        """The last delta that was made or checked and is too large for the cache. It is reused once."""
        self._random_counter = 0
        """The random numbers drawn so far, so that reads in one millisecond choose differently."""
        self.made_deadline = False
        """Whether a command has ever given a key a TTL."""

    def mutate(
        self,
        payload: Payload | Reclaim | Marker,
        state: bytes | None,
        node: int,
        counter: int,
        stamp: int,
        now_ms: int,
    ) -> tuple[bytes | None, bytes]:
        """Execute an operation on a key's encoded CRDT state, and return (delta to replicate, reply). The
        delta is None if nothing changed.
        """
        found = self._decode(state)
        if isinstance(payload, tuple) and _is_plain_set(payload[1]) and found.keys() <= _OWN_CELL_ONLY:
            change = Change(found.get(cells.OWN_CELL_NAME, {}), node, counter, stamp, now_ms)
            change.overwrite(payload[1][0][2], 0)
            entries = change.delta()
            return (self._encode({cells.OWN_CELL_NAME: entries}) if entries else None), OK
        changes = _changes(found, node, counter, stamp, now_ms)
        if isinstance(payload, tuple):
            self._expect(sum(map(len, payload[1])))
            changes.is_copy = type(payload) is CopyPayload
            held_bytes = None if self._rows is not None else len(state or b"")
            reply = self._run(changes, payload, held_bytes, writable=True)
        elif isinstance(payload, Marker):
            # The least entry of this node: joining it changes no value, and it is collected like a removal.
            return self._encode({cells.OWN_CELL_NAME: {node: cell.Entry(node, 0, 0, 0, 0)}}), OK
        else:
            reply = OK
            if state is not None and 0 < self.deadline(state) <= payload.before_ms:
                reply = _reclaim(changes)
        if not (delta := changes.delta()):
            return None, reply
        self._expect(len(delta))
        encoded = self._encode(delta)
        if type(found) is PagedCells and len(encoded) > MAX_CACHED_STATE_BYTES:
            self._large_delta = encoded, delta
        return encoded, reply

    def read(self, payload: Payload, state: bytes | None, now_ms: int) -> bytes:
        """Return the reply of read-only commands on `state`."""
        found, commands = self._decode(state), payload[1]
        if len(commands) == 1 and len(args := commands[0]) == 2 and args[0] in (b"GET", b"get"):
            value = cell.lasting_string(found.get(cells.OWN_CELL_NAME, {}))
            if value is not None:
                return bulk(value)
        return self._run(_changes(found, 1, 1, 0, now_ms), payload, 0, writable=False)

    def _run(self, changes: Changes, payload: Payload, held_bytes: int | None, *, writable: bool) -> bytes:
        protocol, commands = payload
        key = CrdtContext(changes, protocol, held_bytes, self._cluster_format(), writable=writable)
        key.encoding_limits, key.random_counter = self._encodings, self._random_counter
        reply = key.run(commands[0]) if len(commands) == 1 else b"".join([key.run(args) for args in commands])
        self._random_counter = key.random_counter
        if key.made_deadline:
            self.made_deadline = True
        return reply

    def _expect(self, cell_count: int) -> None:
        """Announce long work, so that it causes no election in the node's other keyspaces."""
        if self._rows is not None:
            self._rows.expect(CELL_COST * cell_count)

    def _decode(self, state: bytes | None) -> cells.Cells:
        """Decode a state through the cache. The result must not be modified."""
        if state is None:
            return {}
        found = self._cache.get(state)
        if found is None:
            if state[:1] == PAGED:
                return self._paged(header_of(state))
            if len(state) > MAX_CACHED_STATE_BYTES:
                self._expect(cells.large_cell_count(state))
                last, self._large_delta = self._large_delta, None
                if last is not None and last[0] is state:
                    return last[1]
            found = cells.decode(state)
            self._cache_state(state, found)
        return found

    def _encode(self, found: cells.Cells) -> bytes:
        """Encode and cache a state, which must not be modified afterwards."""
        state = cells.encode(found)
        self._cache_state(state, found)
        return state

    def _cache_state(self, state: bytes, found: cells.Cells) -> None:
        if len(state) <= MAX_CACHED_STATE_BYTES:
            if self._cache_bytes >= MAX_CACHE_BYTES:
                self._cache.clear()
                self._cache_bytes = 0
            self._cache_bytes += len(state) + CACHED_STATE_OVERHEAD_BYTES
            self._cache[state] = found

    def join(self, state: bytes | None, delta: bytes) -> bytes:
        """Return the least upper bound of a state and a delta. Raise `ValueError` if either is malformed."""
        # Do not cache the inputs: neither is needed again after the join.
        known = self._cache
        arrived = known.get(delta) or cells.decode(delta)
        if state is None:
            return self._encode(arrived)
        return self._encode(cells.join(known.get(state) or cells.decode(state), arrived))

    def join_all(self, deltas: Sequence[bytes]) -> bytes:
        """Return the least upper bound of deltas, in time proportional to their total size."""
        joined: dict[bytes, cell.Entries] = {}
        for delta in deltas:
            for name, entries in self._decode(delta).items():
                joined[name] = cell.join(joined[name], entries) if name in joined else entries
        return self._encode(joined)

    def check_seen(self, state: bytes, seen: Mapping[int, int]) -> None:
        """Raise `ValueError` if a state contains a write beyond the version vector `seen`."""
        if state[:1] == PAGED:
            raise ValueError("not a lattice value: a paged state")
        found = self._decode(state)
        for entries in found.values():
            for node, entry in entries.items():
                if entry.last > 2 * seen.get(node, 0):
                    raise ValueError(f"not a lattice value: a write of node {node} that was never made")
        if len(state) > MAX_CACHED_STATE_BYTES and len(found) > 1 and self._rows is not None:
            self._large_delta = state, found

    def origins(self, state: bytes) -> set[int]:
        """Return the nodes whose writes, live or removed, a state contains."""
        return {node for entries in self._decode(state).values() for node in entries}

    def collect(self, state: bytes) -> bytes | None:
        """Return a state without its tombstones, or None if nothing else is left.

        A paged state keeps them, because `sweep` removes them in steps.
        """
        found = self._decode(state)
        if type(found) is PagedCells:
            return state if found.header.values or cell.without_tombstones(found.header.own_cell) else None
        if not cells.count_tombstones(found)[0]:
            return state
        kept = cells.without_tombstones(found)
        return self._encode(kept) if kept else None

    def worth_collecting(self, state: bytes) -> bool:
        """Return True if a state has only tombstones, more than `MAX_TOMBSTONES`, or any in its pages."""
        if state[:1] == PAGED:
            return header_of(state).tombstones > 0
        removals, alive = cells.count_tombstones(self._decode(state))
        return not alive or removals > MAX_TOMBSTONES

    def deadline(self, state: bytes) -> int:
        """Return the key's expiry time, or 0 for never."""
        if not cells.has_own_cell(state):
            return 0
        entries = self._decode(state).get(cells.OWN_CELL_NAME, {})
        for entry in entries.values():
            if entry.deadline is not None:
                return cell.expiry_ms(entries)
        return 0

    def type_name(self, state: bytes) -> bytes:
        """Return the key's type as TYPE reports it, ignoring expiry, or empty bytes if there is no key."""
        found = self._decode(state)
        if cell.content(found.get(cells.OWN_CELL_NAME, {})) is not None:
            return b"string"
        kind = _changes(found, 1, 1, 0, 0).kind()
        return b"" if kind is None else kind.name

    def value(self, state: bytes, now_ms: int = 0) -> Any:
        """Return the string or `Value` that clients see at `now_ms`, or None. A time of 0 ignores expiry."""
        seen = _changes(self._decode(state), 1, 1, 0, now_ms).visible()
        return None if seen is None else seen[0]

    # -- paged states; `PagedLatticeSemantics` documents the methods that the protocol calls

    def _paged(self, header: Header) -> PagedCells:
        assert self._rows is not None, "a paged state has left its replica"
        return PagedCells(self._rows, header)

    def absorb(self, state: bytes | None, delta: bytes) -> bytes:
        if state is not None and state[:1] == PAGED:
            return self._paged(header_of(state)).merge(self._decode(delta))
        state = self.join(state, delta)
        return state if len(state) <= MAX_INLINE_BYTES else self.page(state) or state

    def covers(self, state: bytes | None, delta: bytes) -> bool:
        if state is None or state[:1] != PAGED:
            return state == delta
        found = self._decode(state)
        return all(found.get(name) == entries for name, entries in self._decode(delta).items())

    def page(self, state: bytes) -> bytes | None:
        if len(state) > MAX_INLINE_BYTES and cells.has_elements(state) and self._rows is not None:
            return self._paged(Header()).merge(self._decode(state))
        return None

    def erase(self, state: bytes) -> None:
        if state[:1] == PAGED:
            self._paged(header_of(state)).erase()

    def page_counts(self, state: bytes) -> tuple[int, int] | None:
        if state[:1] != PAGED:
            return None
        header = header_of(state)
        return header.edits, header.tombstones

    def sweep(self, state: bytes, last_edit: int, cursor: bytes, limit: int) -> tuple[bytes | None, bytes]:
        return self._paged(header_of(state)).sweep(last_edit, cursor, limit)

    def read_slices(self, state: bytes, first: int, max_bytes: float) -> tuple[bytes | None, int]:
        if state[:1] != PAGED:
            return state, 0
        found, following = self._paged(header_of(state)).read_slices(first, max_bytes)
        return cells.encode(found) if found else None, following

    def unpaged(self, state: bytes) -> bytes:
        """Return a result of `collect` in the form that it has on a replica that has not paged it."""
        return cells.encode(cells.without_tombstones(self._decode(state))) if state[:1] == PAGED else state
