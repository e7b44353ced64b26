"""Reads a replica's state without filling a cache, counting a step or costing virtual time."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import msgspec

from comity.simulator.runtime.metered_engine import MeteredEngine
from comity.store.engines import layout
from comity.store.engines.layout import ABSENT, VALUE, Cell
from comity.store.machine.state_machine import StateMachine
from comity.store.sessions.client_sessions import ClientRow
from comity.store.state.context import CommandContext
from comity.store.values.paged_string import as_string
from comity.store.values.records import decode_cell
from comity.store.values.rows import Rows
from comity.store.values.value import Value

Image = dict[str, object]
"""The replicated state of a group, by the names of its parts."""
_UNLIMITED_BYTES = 1 << 40
_encode = msgspec.msgpack.Encoder().encode


class Key(NamedTuple):
    """A key's value in a form that does not depend on how it is stored."""

    content: bytes
    expires_ms: int
    field_expires_ms: int = 0
    """When the first field of a hash expires, or 0."""


def context_of(machine: StateMachine) -> CommandContext:
    """Return a machine's context. Its public property would also adopt a new cluster format."""
    context = machine.cache
    assert isinstance(context, CommandContext)
    return context


@contextmanager
def unmetered(machine: StateMachine) -> Iterator[None]:
    """Let the block read a machine's disk for free."""
    engine: object = machine.engine
    if not isinstance(engine, MeteredEngine):
        yield
        return
    with engine.paused():
        yield


def _private_rows(context: CommandContext) -> Rows:
    source = context.rows
    rows = Rows(source.engine, context.prefix, _UNLIMITED_BYTES)
    rows.dirty, rows.sealed, rows.flushing = source.dirty, source.sealed, source.flushing
    return rows


def cell_of(machine: StateMachine, key: bytes) -> Cell:
    """Return a key's record, even if it has expired. A collection's elements must not be read from it."""
    context = context_of(machine)
    if cell := context.dirty.get(key) or context.flushing.get(key):
        return cell
    with unmetered(machine):
        record = context.engine.get(layout.cell_key(context.family, key))
    return ABSENT if record is None else decode_cell(record, context.rows)


def cells_of(machine: StateMachine) -> dict[bytes, tuple[Key, int]]:
    """Return all keys with their versions, including the expired ones."""
    context, cells = context_of(machine), {}
    rows, key_at = _private_rows(context), len(context.family) + layout.HASH_BYTES
    with unmetered(machine):
        for place, record in context.engine.scan(context.family, layout.prefix_end(context.family)):
            cells[place[key_at:]] = decode_cell(record, rows)
        cells |= context.flushing | context.dirty
        return {
            key: (key_of(value.on_rows(rows) if isinstance(value, Value) else value, expires_ms), version)
            for key, (value, version, expires_ms) in cells.items()
            if cells[key][VALUE] is not None
        }


def key_of(value: bytes | Value, expires_ms: int) -> Key:
    """Return the comparable form of a value."""
    if (string := as_string(value)) is not None:
        return Key(b"string " + bytes(string), expires_ms)
    assert isinstance(value, Value)
    trees = []
    for number, tree in enumerate(value.trees):
        keys, values = [], []
        for some_keys, some_values in tree.spans():
            keys += some_keys
            values += some_values
        if keys or values:
            trees.append((number, keys, values))
    if value.kind.has_field_ttls:
        return Key(value.kind.name + _encode(trees), expires_ms, value.metadata or 0)
    return Key(value.kind.name + _encode((trees, value.metadata)), expires_ms)


def _session_of(row: ClientRow) -> object:
    receipts = row.receipts
    kept = receipts and (list(receipts), dict(receipts.floors), receipts.reply_bytes)
    return row.last_sequence, row.last_used_tick, dict(row.answers), row.reply_bytes, kept


def image_of(machine: StateMachine, origins: Iterable[int]) -> Image:
    """Return a machine's whole state. `origins` are the nodes that may have proposed batches."""
    context = context_of(machine)
    clients, txns = context.clients, context.txns
    batches = {node: machine.recent_replies(node)[0] for node in origins}
    return {
        "keys": cells_of(machine),
        "counts of keys": (context.keys, context.expiry.count),
        "position": (machine.applied, machine.applied_term, machine.malformed),
        "members": machine.members,
        "time": (machine.stamp_ms, context.now_ms),
        "deletions": list(context.deletions.by_bucket),
        "catalogue": (context.catalogue_version, context.catalogue, context.frozen_version),
        "sessions": {client: _session_of(row) for client, row in clients.rows.items()},
        "order of sessions": list(clients.rows),
        "counts of sessions": (clients.lru_clock, clients.reply_bytes, clients.expired.periods()),
        "channels": (dict(clients.channels.sizes), clients.channels.reply_bytes),
        "votes": dict(txns.votes),
        "outcomes": dict(txns.outcomes),
        "forgotten transactions": dict(txns.floors),
        "batches": {
            node: (incarnation, machine.last_sequence(node, incarnation), machine.rejected_batch_count(node))
            for node, incarnation in batches.items()
            if incarnation
        },
    }


def difference(found: Image, wanted: Image) -> str | None:
    """Describe the first difference in a part that `wanted` has, or return None."""
    for name, expected in wanted.items():
        if (got := found[name]) == expected:
            continue
        if isinstance(got, dict) and isinstance(expected, dict):
            key = next(key for key in got | expected if got.get(key) != expected.get(key))
            return f"{name}: {key!r:.100} is {got.get(key)!r:.300} in place of {expected.get(key)!r:.300}"
        return f"{name}: {got!r:.300} in place of {expected!r:.300}"
    return None
