"""Flush jobs, which write a state machine's changes to the storage engine on another thread."""

from __future__ import annotations

from collections.abc import Iterator

from comity.store import layout
from comity.store.client_sessions import ClientRecord, encode_record
from comity.store.engines import Engine
from comity.store.expiry import Entry
from comity.store.layout import Cell
from comity.store.snapshots import SnapshotSender
from comity.store.values import rows
from comity.store.values.node import Node
from comity.store.values.records import encode_cell, encode_cell_of_format_1


class FlushJob:
    """One flush. It is created and ended on the event loop, and may run on any thread.

    Its data does not change while it runs. It writes the state as of log index `index`, in format `version`.
    """

    __slots__ = (
        "_engine",
        "added",
        "cells",
        "clears",
        "clients",
        "fields",
        "index",
        "meta",
        "meta_key",
        "order",
        "origins",
        "prefix",
        "removed",
        "rows",
        "sender",
        "stamp_ms",
        "traces",
        "version",
        "written",
    )

    def __init__(
        self,
        engine: Engine,
        *,
        index: int,
        prefix: bytes,
        cells: dict[bytes, Cell],
        version: int,
        added: dict[Entry, None],
        removed: dict[Entry, None],
        clients: list[tuple[bytes, ClientRecord | None]],
        origins: list[tuple[int, bytes | None]],
        traces: list[bytes],
        meta_key: bytes,
        meta: bytes,
        clears: list[tuple[bytes, bytes]],
        sender: SnapshotSender,
        stamp_ms: int,
        rows: tuple[dict[int, Node | None], list[int]] = ({}, []),
        fields: tuple[dict[Entry, None], dict[Entry, None]] = ({}, {}),
        order: bytes | None = None,
    ) -> None:
        self._engine = engine
        self.index = index
        self.prefix = prefix
        self.cells = cells
        self.rows = rows
        self.fields = fields
        self.order = order
        self.version = version
        self.added = added
        self.removed = removed
        self.clients = clients
        self.origins = origins
        self.traces = traces
        self.meta_key = meta_key
        self.meta = meta
        self.clears = clears
        self.sender = sender
        self.stamp_ms = stamp_ms
        self.written = False

    def run(self) -> None:
        """Write the changes to the engine, or raise `EngineError`. No other write may be in progress.

        The engine encodes and writes in slices so that other threads can run, but the data and its log
        position are still one atomic write.
        """
        self._engine.write(self._puts(), self.clears)
        self.sender.close_idle(self.stamp_ms)
        self.written = True

    def _puts(self) -> Iterator[tuple[bytes, bytes | None]]:
        family = layout.family_prefix(self.prefix, layout.FAMILY_CELLS)
        cell_key = layout.cell_key
        encode = encode_cell if self.version > 1 else encode_cell_of_format_1
        for key, cell in self.cells.items():
            yield cell_key(family, key), None if cell[0] is None else encode(cell)
        yield from rows.puts(layout.family_prefix(self.prefix, layout.FAMILY_ROWS), *self.rows)
        if self.order is not None:
            yield layout.family_prefix(self.prefix, layout.FAMILY_ORDER), self.order
        family = layout.family_prefix(self.prefix, layout.FAMILY_EXPIRY)
        for entry in self.removed:
            yield layout.expiry_key(family, *entry), None
        for entry in self.added:
            yield layout.expiry_key(family, *entry), b""
        family = layout.family_prefix(self.prefix, layout.FAMILY_FIELDS)
        added, removed = self.fields
        yield from ((layout.expiry_key(family, *entry), None) for entry in removed)
        yield from ((layout.expiry_key(family, *entry), b"") for entry in added)
        family = layout.family_prefix(self.prefix, layout.FAMILY_CLIENTS)
        for client, record in self.clients:
            yield family + client, None if record is None else encode_record(record)
        for origin, row in self.origins:
            yield layout.origin_key(self.prefix, origin), row
        for trace in self.traces:
            yield trace, b""
        yield self.meta_key, self.meta
