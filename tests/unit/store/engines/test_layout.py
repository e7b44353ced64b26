"""The storage format: golden bytes that later releases must still read."""

import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.state_machines import Log, Replica, words

from comity.store.engines import layout
from comity.store.engines.memory import MemoryEngine
from comity.store.persistence.meta import decode_meta
from comity.store.values.records import decode_cell, encode_cell
from comity.store.values.rows import Rows

ROWS = Rows(MemoryEngine(), b"", 0)

natural = st.integers(0, (1 << 63) - 1)


def test_engine_key_is_group_generation_family_hash_and_key() -> None:
    prefix = layout.generation_prefix(0x01020304, 0x0506)
    key = layout.cell_key(layout.family_prefix(prefix, layout.FAMILY_CELLS), b"key")
    assert key.hex() == "010203040506" + "01" + "bbea0d63a05165e3" + b"key".hex()
    assert layout.meta_key(0x01020304).hex() == "01020304000000"
    assert layout.origin_key(prefix, 9).hex() == "010203040506" + "04" + "0000000000000009"


@pytest.mark.slow
@given(st.binary(), natural, natural)
def test_cells_round_trip(data: bytes, version: int, expires_ms: int) -> None:
    cell = (data, version, expires_ms)
    assert decode_cell(encode_cell(cell), ROWS) == cell
    of_format_1 = struct.pack(">BQQ", 0, version, expires_ms) + data
    assert decode_cell(of_format_1, ROWS) == cell


@pytest.mark.slow
@given(natural, st.binary(), natural, st.binary())
def test_the_expiry_index_sorts_by_time_then_key(
    left_ms: int, left: bytes, right_ms: int, right: bytes
) -> None:
    family = layout.family_prefix(layout.generation_prefix(1, 2), layout.FAMILY_EXPIRY)
    keys = [layout.expiry_key(family, left_ms, left), layout.expiry_key(family, right_ms, right)]
    assert (keys[0] < keys[1]) == ((left_ms, left) < (right_ms, right))
    assert layout.decode_expiry_keys(family, keys[:1]) == [(left_ms, left)]


@pytest.mark.parametrize("number", [1, 2])
def test_engine_content_matches_golden_bytes_in_each_format(number: int) -> None:
    replica = Replica(Log(now_ms=1_700_000_000_000, format=number))
    replica.log.members(b"members")
    replica.run(
        words("SET key value PX 5000"), words("SET b 1"), words("CLIENT ONCE me 1 INCR b"), words("DEL gone")
    )
    replica.flush(number)
    content = {key.hex(): value.hex() for key, value in replica.engine.scan(b"", b"\xff" * 8)}
    meta = content.pop(layout.meta_key(7).hex())
    assert content == CONTENT | CELLS[2]
    for key, record in CELLS[number].items():
        assert decode_cell(bytes.fromhex(record), ROWS) == decode_cell(bytes.fromhex(content[key]), ROWS)
    assert meta.startswith(f"9e{number:02}{META}")
    assert len(meta) == len("9e01" + META) + 2 * 8 * 1024 + len("00c40090")
    assert decode_meta(bytes.fromhex("9d" + meta[2:-2]), 7).applied == 2, (
        "a meta record without `forgotten` must decode"
    )


CELLS = {
    1: {
        "00000007000201575a0b1c44d8843f62": "000000000000000002000000000000000032",
        "00000007000201bbea0d63a05165e36b6579": "0000000000000000020000018bcfe57b8876616c7565",
    },
    2: {
        "00000007000201575a0b1c44d8843f62": "01000000000000000232",
        "00000007000201bbea0d63a05165e36b6579": "8100000000000000020000018bcfe57b8876616c7565",
    },
}
CONTENT = {
    "000000070002020000018bcfe57b886b6579": "",
    "000000070002036d65": "93010181019202c4043a320d0a",
    "000000070002040000000000000001": "93010102",
}
META = "0201c4076d656d62657273cf0000018bcfe568000202010100c52000"
