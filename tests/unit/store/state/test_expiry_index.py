"""The expiry index after removals have been flushed to the storage engine."""

from __future__ import annotations

from comity.store.engines import layout
from comity.store.engines.memory import MemoryEngine
from comity.store.state.expiry import ExpiryIndex

PREFIX = layout.generation_prefix(0, 2)
FAMILY = layout.family_prefix(PREFIX, layout.FAMILY_EXPIRY)


def flush(index: ExpiryIndex, engine: MemoryEngine) -> None:
    added, removed = index.begin_flush()
    puts: list[tuple[bytes, bytes | None]] = [(layout.expiry_key(FAMILY, *entry), None) for entry in removed]
    puts += [(layout.expiry_key(FAMILY, *entry), b"") for entry in added]
    engine.write(puts)
    index.end_flush()


def test_flushed_removal_does_not_reappear() -> None:
    engine = MemoryEngine()
    index = ExpiryIndex(engine, PREFIX)
    index.add(100, b"k")
    flush(index, engine)
    assert index.first() == (100, b"k"), "read ahead from the engine"
    index.remove(100, b"k")
    flush(index, engine)
    assert index.first() is None


def test_readded_key_has_its_new_expiry_time() -> None:
    engine = MemoryEngine()
    index = ExpiryIndex(engine, PREFIX)
    index.add(100, b"k")
    flush(index, engine)
    assert index.first() == (100, b"k")
    index.remove(100, b"k")
    flush(index, engine)
    index.add(900, b"k")
    assert index.first() == (900, b"k")
