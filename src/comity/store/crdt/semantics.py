"""Commands of a gossip keyspace as delta-mutators of a join semilattice (Almeida, Shoker & Baquero 2018)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from comity.formats.resp import OK
from comity.store.crdt import cell, cells
from comity.store.crdt.changes import Changes
from comity.store.crdt.commands import OneKey, refusal
from comity.store.crdt.payloads import Payload
from comity.store.reclaim import Marker, Reclaim

KNOWN_STATES = 32
"""One operation decodes its states several times in a row; later ones find others."""
KNOWN_STATE_BYTES = 4096
"""Larger states are decoded each time: they are seldom."""
SPARE_REMOVALS = 8
"""So many nodes' removals may be remembered beside what is alive: forgetting them costs a write of all."""


class CrdtSemantics:
    """A `replica.LatticeSemantics`: what commands do to the state of one key.

    Whether a deadline has come is decided by the `now_ms` of whoever reads or writes: replicas whose clocks
    differ disagree for that long about whether a key is still there.
    """

    def __init__(self) -> None:
        self._known: dict[bytes, cells.Cells] = {}
        """States used lately, decoded; nobody changes them. One operation needs the same ones often."""
        self.made_deadline = False
        """Whether a command has ever given a key a TTL."""

    def refusal(self, name: bytes) -> str | None:
        """Why a command is refused, and what to use instead; None where it is not."""
        return refusal(name)

    def mutate(
        self,
        payload: Payload | Reclaim | Marker,
        state: bytes | None,
        node: int,
        counter: int,
        stamp: int,
        now_ms: int,
    ) -> tuple[bytes | None, bytes]:
        """(delta, reply): the delta-mutation of these commands, None where they change nothing."""
        changes = Changes(self._decode(state), node, counter, stamp, now_ms)
        if isinstance(payload, tuple):
            reply = self._run(changes, payload, len(state or b""), writable=True)
        elif isinstance(payload, Marker):
            # The least entry of this node: joining it changes no value, and it is collected like a removal.
            return self._encode({cells.KEY: {node: cell.Entry(node, 0, 0, 0, 0)}}), OK
        else:
            reply = OK
            if state is not None and 0 < self.deadline(state) <= payload.before_ms:
                changes.remove()
        delta = changes.delta()
        return (self._encode(delta) if delta else None), reply

    def read(self, payload: Payload, state: bytes | None, now_ms: int) -> bytes:
        """The reply of commands that change nothing."""
        return self._run(Changes(self._decode(state), 1, 1, 0, now_ms), payload, 0, writable=False)

    def _run(self, changes: Changes, payload: Payload, held_bytes: int, *, writable: bool) -> bytes:
        protocol, commands = payload
        key = OneKey(changes, protocol, held_bytes, writable=writable)
        reply = key.run(commands[0]) if len(commands) == 1 else b"".join([key.run(args) for args in commands])
        if key.made_deadline:
            self.made_deadline = True
        return reply

    def _decode(self, state: bytes | None) -> cells.Cells:
        """The cells of a state, not to be changed."""
        if state is None:
            return {}
        found = self._known.get(state)
        if found is None:
            found = cells.decode(state)
            self._remember(state, found)
        return found

    def _encode(self, found: cells.Cells) -> bytes:
        """The state with these cells, which will not change any more."""
        state = cells.encode(found)
        self._remember(state, found)
        return state

    def _remember(self, state: bytes, found: cells.Cells) -> None:
        if len(state) <= KNOWN_STATE_BYTES:
            if len(self._known) >= KNOWN_STATES:
                self._known.clear()
            self._known[state] = found

    def join(self, state: bytes | None, delta: bytes) -> bytes:
        """The least upper bound. Raises `ValueError` for bytes that are none of its own."""
        # What others have sent is joined once, and then neither is needed any more.
        known = self._known
        arrived = known.get(delta) or cells.decode(delta)
        if state is None:
            return self._encode(arrived)
        return self._encode(cells.join(known.get(state) or cells.decode(state), arrived))

    def check_seen(self, state: bytes, seen: Mapping[int, int]) -> None:
        """Raise `ValueError` where a state names writes of a node beyond those counted."""
        for entries in (self._known.get(state) or cells.decode(state)).values():
            for node, entry in entries.items():
                if entry.last > 2 * seen.get(node, 0):
                    raise ValueError(f"not a lattice value: a write of node {node} that was never made")

    def collect(self, state: bytes) -> bytes | None:
        """Without what only remembers removals; None where nothing is left."""
        found = self._decode(state)
        if not cells.removals(found)[0]:
            return state
        kept = cells.without_removals(found)
        return self._encode(kept) if kept else None

    def worth_collecting(self, state: bytes) -> bool:
        """Whether nothing else is left, or more than a few removals are remembered beside what is alive."""
        removals, alive = cells.removals(self._decode(state))
        return not alive or removals > SPARE_REMOVALS

    def deadline(self, state: bytes) -> int:
        """When the key expires, 0 for never."""
        if not cells.has_own_cell(state):
            return 0
        entries = self._decode(state).get(cells.KEY, {})
        for entry in entries.values():
            if entry.deadline is not None:
                return cell.expiry_ms(entries)
        return 0

    def type_name(self, state: bytes) -> bytes:
        """The type of the key as TYPE names it, expired or not; empty if there is no key."""
        found = self._decode(state)
        if cell.content(found.get(cells.KEY, {})) is not None:
            return b"string"
        kind = cells.kind_of(found)
        return b"" if kind is None else kind.name

    def value(self, state: bytes, now_ms: int = 0) -> Any:
        """A string or `Value`, as a client sees it at that time, 0 for whatever the time; None for no key."""
        seen = cells.visible(self._decode(state), now_ms)
        return None if seen is None else seen[0]
