"""The packed engine, compared with a plain one."""

from random import Random

import pytest

from comity.backup.archive import ephemeral_cipher
from comity.store.engines import layout, packed
from comity.store.engines.encrypted import EncryptedEngine
from comity.store.engines.memory import MemoryEngine

PREFIXES = [layout.generation_prefix(group, 3) for group in (1, 2)]
FAMILIES = [layout.family_prefix(prefix, family) for prefix in PREFIXES for family in (1, 2, 6)]
KEYS = [
    layout.expiry_key(family, number, name)
    for family in FAMILIES
    for number in range(4)
    for name in (b"", b"a", b"a\0", b"b")
]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(12))
def test_packed_engine_reads_like_a_plain_one_after_any_writes(seed, monkeypatch) -> None:
    monkeypatch.setattr(packed, "BLOCK_BYTES", 60)
    draw, plain = Random(seed), MemoryEngine()
    blocks, changes = (EncryptedEngine(MemoryEngine(), ephemeral_cipher()) for _ in range(2))
    engine = packed.PackedEngine(blocks, changes)
    snapshot = [(key, bytes(draw.choice((0, 2, 2, 80)))) for key in KEYS if draw.random() < 0.7]
    for step in range(30):
        puts, clear = snapshot[:9], [layout.keys_range(draw.choice(PREFIXES))] * (step == 20)
        if step % 4 == 3:  # The reclaimed start of an expiry index.
            family = layout.family_prefix(draw.choice(PREFIXES), layout.FAMILY_EXPIRY)
            clear = [(family, layout.expiry_key(family, draw.randrange(1, 5), b""))]
        if not puts or draw.random() < 0.2:
            puts = [(key, draw.choice((None, b"", b"%d" % step))) for key in draw.sample(KEYS, 4)]
        else:
            del snapshot[:9]
        for each in (plain, engine):
            each.write(iter(puts), clear)
        for span in (layout.ALL_GROUPS, sorted(draw.sample(KEYS + FAMILIES, 2))):
            assert list(engine.scan(*span)) == list(plain.scan(*span))
        keys = draw.sample(KEYS, 10)
        assert engine.get_many(keys) == plain.get_many(keys)
