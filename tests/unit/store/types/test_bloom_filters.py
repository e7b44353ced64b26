"""Bloom filters in the state machine. The expected bytes and replies were recorded from RedisBloom."""

import decimal
import hashlib
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.replies import parse_replies
from tests.support.state_machines import Log, Replica, words

from comity.store.engines.memory import MemoryEngine
from comity.store.old_formats import WITH_BLOOM_FILTERS
from comity.store.rdb.payloads import FOOTER_BYTES, with_footer
from comity.store.types.bloom_filters import DATA_TYPE, scalable
from comity.store.types.bloom_filters.commands import MAX_ITEM_BYTES, MAX_ITEMS
from comity.store.types.bloom_filters.header import MAX_FILTER_BYTES, PAGE_BYTES, SCALING, Header, new_layer
from comity.store.types.strings.hyperloglogs import murmur
from comity.store.values.pages import Pages, read_bytes
from comity.store.values.rows import Rows
from comity.store.values.value import BLOOM_FILTER, new_value

SETUP = [
    "BF.RESERVE k 0.01 2 EXPANSION 50",
    "BF.MADD k a b c",
    "BF.RESERVE full 0.01 1 NONSCALING",
    "SET s x",
]
PAYLOAD = bytes.fromhex(
    "07813016e5a289bef80402030202020502320202047b14ae47e17a743f020804e9862fb2350e26400240400200050802"
    "44208c105209210202024064047b14ae47e17a643f0209044af7d49edef02840024500020005c33e40a0010000200000"
    "402003e009000004e00912600000026005e006000320000001e00612600000106005e0070002010008e0071240000080"
    "4004e003000100000201000e0078e6dbc815f466ea"
)
"""RedisBloom's DUMP of the key `k`. The bits of its second layer are compressed."""
WRONG_TYPE = "WRONGTYPE Operation against a key holding the wrong kind of value"
FULL = "ERR non scaling filter is full"
REPLIES = {
    "BF.ADD k a|BF.ADD k d|BF.EXISTS k d|BF.MEXISTS k a e|BF.CARD k": [0, 1, 1, [1, 0], 4],
    "BF.MADD new a a|BF.INFO new CAPACITY|BF.INFO new size": [[1, 0], [100], [240]],
    "BF.MADD full a a b a|BF.ADD full b|BF.INFO full EXPANSION": [[1, 0, FULL], FULL, [None]],
    "BF.INSERT new capacity 7 EXPANSION 0 ITEMS ITEMS|BF.INFO new EXPANSION": [[1], [None]],
    "BF.INSERT k CAPACITY 7 NOCREATE ITEMS a|BF.INSERT new NOCREATE ITEMS a": [[0], "ERR not found"],
    "BF.EXISTS new a|BF.MEXISTS s a|BF.CARD new|BF.INFO new": [0, [0], 0, "ERR not found"],
    "BF.ADD s a|BF.CARD s|BF.RESERVE s 0.1 1|GET k|SORT k": [WRONG_TYPE] * 5,
    "BF.INFO k": [
        [b"Capacity", 102, b"Size", 328, b"Number of filters", 2, b"Number of items inserted", 3,
         b"Expansion rate", 50]
    ],
    "BF.DEBUG k": [
        [b"size:3", b"bytes:8 bits:64 hashes:8 hashwidth:64 capacity:2 size:2 ratio:0.005",
         b"bytes:160 bits:1280 hashes:9 hashwidth:64 capacity:100 size:1 ratio:0.0025"]
    ],
    "BF.SCANDUMP k 8|BF.SCANDUMP k 169|BF.SCANDUMP k -1": [[9, b"!"], [0, b""], [0, b""]],
    "TYPE full|OBJECT ENCODING k": [b"MBbloom--", b"raw"],
    "PEXPIRE k 50|BF.ADD k d|PTTL k": [1, 1, 50],
    "COPY k new|BF.ADD new d|RENAME k s|BF.MEXISTS s a d": [1, 1, b"OK", [1, 0]],
}  # fmt: skip
ERRORS = {
    "BF.RESERVE k 0.01 10": "ERR item exists",
    "BF.RESERVE new nan 10": "ERR bad error rate",
    "BF.RESERVE new 1 10": "ERR error rate must be in the range",
    "BF.RESERVE new 0.01 1.5": "ERR bad capacity",
    "BF.RESERVE new 0.01 1073741825": "ERR capacity must be in the range [1, 1073741824]",
    "BF.RESERVE new 0.01 10 EXPANSION": "ERR no expansion",
    "BF.RESERVE new 0.01 10 EXPANSION 32769": "ERR expansion must be in the range [0, 32768]",
    "BF.RESERVE new 0.01 10 NONSCALING EXPANSION 2": "Nonscaling filters cannot expand",
    "BF.INSERT new ERROR 0 ITEMS a": "Bad error rate",
    "BF.INSERT new CAPACITY 0 ITEMS a": "Bad capacity",
    "BF.INSERT new EXPANSION -1 ITEMS a": "Bad expansion",
    "BF.INSERT new NOCREATE ITEMS": "ERR wrong number of arguments",
    "BF.INSERT new what ITEMS a": "Unknown argument received",
    "BF.INFO k what": "Invalid information value",
    "BF.LOADCHUNK new 2 a": "ERR not found",
    "BF.LOADCHUNK new 1 a": "ERR received bad data",
    "BF.LOADCHUNK k 1 ab": "ERR received bad data",
    "BF.LOADCHUNK k 170 a": "ERR invalid offset",
    "BF.LOADCHUNK k 10 ab": "ERR invalid chunk",
    # RedisBloom accepts the rest.
    "BF.RESERVE new 0.01 10 what": "ERR syntax error",
    "BF.RESERVE new 1e-39 10": "ERR the error rate of a sub-filter would be below 1e-38",
    "BF.RESERVE new 0.01 100000000": f"ERR the Bloom filter would be larger than {MAX_FILTER_BYTES} bytes",
}


def call(replica, text, *more):
    (reply,) = parse_replies(replica.run([*words(text), *more])[0], error=str)
    if isinstance(reply, list):
        return [str(each) if isinstance(each, Exception) else each for each in reply]
    return reply


def prepared(cluster_format=WITH_BLOOM_FILTERS):
    replica = Replica(Log(format=cluster_format))
    replica.run(*map(words, SETUP))
    return replica


def chunks(replica, key):
    found = [call(replica, f"BF.SCANDUMP {key} 0")]
    while (following := call(replica, f"BF.SCANDUMP {key} {found[-1][0]}"))[0]:
        found.append(following)
    return found


def rejection(*args, replica=None):
    """Return the error reply to a command, which must not change any key."""
    replica = replica or prepared()

    def contents():
        return {key: call(replica, "DUMP", key) for key in call(replica, "KEYS *")}

    before, reply = contents(), call(replica, *args)
    assert isinstance(reply, str)
    assert contents() == before
    return reply


def items(count, prefix=b"item"):
    return [b"%b-%d" % (prefix, number) for number in range(count)]


@pytest.mark.parametrize("commands", REPLIES)
def test_command_has_the_reply_of_redisbloom(commands):
    replica = prepared()
    assert [call(replica, text) for text in commands.split("|")] == REPLIES[commands]


def test_resp3_replies_are_booleans_and_maps():
    replies = prepared().run(*map(words, ["BF.MADD k a d", "BF.INFO full EXPANSION"]), protocol=3)
    assert replies == [b"*2\r\n#f\r\n#t\r\n", b"%1\r\n+Expansion rate\r\n_\r\n"]


@pytest.mark.parametrize("text", ERRORS)
def test_invalid_command_is_rejected_and_changes_nothing(text):
    assert rejection(text).startswith(ERRORS[text])


@pytest.mark.parametrize(
    ("options", "count", "digest"),
    [
        ("0.01 100", 1000, "aa325134ff02c6b5"),
        ("0.001 7 EXPANSION 1", 100, "f232a3b7116a3deb"),
        ("0.9 1 EXPANSION 5", 200, "20494ffd6c73fddc"),
        ("1e-9 20000 NONSCALING", 500, "4bcdb15aff15ff13"),
    ],
)
def test_header_and_bits_equal_those_of_redisbloom(options, count, digest):
    replica = Replica(Log())
    call(replica, f"BF.RESERVE k {options}")
    call(replica, "BF.MADD k", *[item * (number % 5) for number, item in enumerate(items(count))])
    assert hashlib.sha256(b"".join(data for _, data in chunks(replica, "k"))).hexdigest()[:16] == digest


@pytest.mark.parametrize("seed", range(6))
def test_replies_and_bits_equal_those_of_a_set_of_positions_for_each_layer(seed):
    rng, replica = random.Random(seed), Replica(Log())
    capacity = rng.choice([1, 20, 10_000])
    call(replica, f"BF.RESERVE k 0.2 {capacity}")
    layers = [(new_layer(capacity, 0.1), set(), [])]

    def positions(layer, item):
        first = murmur(item, 0xC6A4A7935BD1E995)
        return {(first + number * murmur(item, first)) % 2**64 % layer.bits for number in range(layer.hashes)}

    def add(item):
        if any(positions(layer, item) <= bits for layer, bits, _ in layers):
            return 0
        if len(layers[-1][2]) == (last := layers[-1][0]).capacity:
            layers.append((new_layer(2 * last.capacity, last.error_rate / 2), set(), []))
        last, bits, added = layers[-1]
        bits |= positions(last, item)
        added.append(item)
        return 1

    for _ in range(40):
        batch = [rng.randbytes(rng.randrange(12)) for _ in range(rng.randint(1, 9))]
        assert call(replica, "BF.ADD k", batch[0]) == add(batch[0])
        assert call(replica, "BF.MADD k", *batch) == list(map(add, batch))
        if rng.random() < 0.2:
            replica.flush()
    header = Header(SCALING, 2, [layer._replace(items=len(added)) for layer, _, added in layers])
    arrays = [sum(1 << at for at in bits).to_bytes(layer.size_bytes, "little") for layer, bits, _ in layers]
    assert [data for _, data in chunks(replica, "k")] == [header.encode(), *arrays]


def test_sizes_ignore_the_decimal_context_of_an_embedding_program():
    with decimal.localcontext(prec=2, traps=[decimal.Inexact, decimal.FloatOperation]):
        assert new_layer.__wrapped__(100, 0.005).bits_per_item.hex() == "0x1.60e35b22f86e9p+3"


@pytest.mark.slow
def test_grown_filter_keeps_its_items_and_its_error_rate_across_a_restart():
    replica = Replica(Log())
    call(replica, "BF.INSERT k CAPACITY 1000 ERROR 0.02 ITEMS", *items(6000))
    replica.flush()
    replica.sync()
    replica.crash()
    assert call(replica, "BF.INFO k FILTERS") == [3]
    assert all(call(replica, "BF.MEXISTS k", *items(6000)))
    assert 0 < sum(call(replica, "BF.MEXISTS k", *items(5000, b"other"))) < 0.02 * 5000


@pytest.mark.slow
def test_large_filter_takes_memory_only_for_the_pages_in_use():
    replica = Replica(Log())
    assert call(replica, "BF.INSERT k CAPACITY 90000000 ITEMS a") == [1]
    assert call(replica, "MEMORY USAGE k") < 10 * PAGE_BYTES
    assert "too large for DUMP" in call(replica, "DUMP k")


@settings(max_examples=30)
@given(st.lists(st.tuples(st.integers(0, 4 * PAGE_BYTES), st.integers(0, PAGE_BYTES + 9), st.integers(0, 2))))
def test_pages_hold_the_same_bytes_as_a_plain_array(edits):
    tree = new_value(BLOOM_FILTER, Rows(MemoryEngine(), b"", 1 << 20)).trees[0]
    model = bytearray(6 * PAGE_BYTES)
    for start, size, byte in edits:
        pages = Pages(tree, PAGE_BYTES)
        pages.overwrite(start, bytes([byte]) * size)
        model[start : start + size] = bytes([byte]) * size
        if byte == 2:
            pages.set_bits([size * 37])
            model[size * 37 // 8] |= 1 << size * 37 % 8
        pages.write_to(tree)
    assert read_bytes(tree, PAGE_BYTES, 3, len(model)) == model[3:]
    assert all(page[-1] for page in tree.span_values())


# -- limits


@pytest.mark.parametrize("name", ["BF.MADD k", "BF.MEXISTS k", "BF.INSERT new ITEMS"])
def test_too_many_items_are_rejected(name):
    assert "at once" in rejection(name, *items(MAX_ITEMS + 1))
    assert "at once" in rejection(name, b"a", bytes(MAX_ITEM_BYTES))


def test_read_that_is_not_logged_tests_more_items():
    command = [*words("BF.MEXISTS k a"), *[b"e"] * MAX_ITEMS]
    assert prepared().machine.read([command], 2) == [
        b"*%d\r\n:1\r\n" % (MAX_ITEMS + 1) + b":0\r\n" * MAX_ITEMS
    ]


def test_too_many_bit_tests_are_rejected(monkeypatch):
    monkeypatch.setattr(scalable, "MAX_PROBES", 100)
    assert "bit tests" in rejection("BF.MADD k", *items(50))


@pytest.mark.parametrize(
    ("error_rate", "expansion", "limit"), [(0.001, 32768, "larger than"), (1.5e-38, 1, "error rate")]
)
def test_command_that_outgrows_a_limit_adds_none_of_its_items(error_rate, expansion, limit):
    replica, almost_full = Replica(Log()), new_layer(10_000, error_rate)._replace(items=9_999)
    assert call(replica, "BF.LOADCHUNK k 1", Header(SCALING, expansion, [almost_full]).encode()) == b"OK"
    assert limit in rejection("BF.MADD k a b", replica=replica)
    assert call(replica, "BF.ADD k a") == 1


# -- copies


def test_chunks_recreate_a_filter():
    replica = prepared()
    call(replica, "BF.RESERVE large 0.01 500000")
    call(replica, "BF.MADD large", *items(50))
    for key in ("k", "large", "full"):
        for cursor, data in chunks(replica, key):
            assert call(replica, f"BF.LOADCHUNK {key}-copy {cursor}", data) == b"OK"
        assert call(replica, f"DUMP {key}-copy") == call(replica, f"DUMP {key}")


def test_payload_of_redisbloom_restores_the_same_filter():
    replica = prepared()
    assert call(replica, "RESTORE new 0", PAYLOAD) == b"OK"
    assert chunks(replica, "new") == chunks(replica, "k")
    compressed_at = PAYLOAD.index(b"\x05\xc3") + 1
    assert call(replica, "DUMP k")[:compressed_at] == PAYLOAD[:compressed_at]


LAYER = new_layer(100, 0.005)
INVALID_HEADERS = {
    "no layer": Header(SCALING, 2, []),
    "too many layers": Header(SCALING, 2, [LAYER] * 129),
    "32-bit hashes": Header(0, 2, [LAYER]),
    "unknown option": Header(SCALING | 16, 2, [LAYER]),
    "no growth": Header(SCALING, 0, [LAYER]),
    **{
        f"{field} {value}": Header(SCALING, 2, [LAYER._replace(**{field: value})])
        for field, values in {
            "bits": (0, 9, 8 * MAX_FILTER_BYTES + 8),
            "items": (101,),
            "capacity": (0, 1 << 63),
            "error_rate": (0.0, 1.0, float("nan")),
            "bits_per_item": (float("inf"), float("nan"), -1.0),
            "hashes": (0, 1 << 31),
        }.items()
        for value in values
    },
}


@pytest.mark.parametrize("name", INVALID_HEADERS)
def test_invalid_header_is_rejected(name):
    assert rejection("BF.LOADCHUNK new 1", INVALID_HEADERS[name].encode()).startswith(
        "ERR received bad data: "
    )


def test_truncated_payload_is_rejected():
    replica, body = prepared(), PAYLOAD[:-FOOTER_BYTES]
    for data in [*(body[:size] for size in range(1, len(body))), body + b"\0"]:
        reply = rejection("RESTORE k 0", with_footer(data, 9), b"REPLACE", replica=replica)
        assert reply.startswith("ERR Bad data format")


@pytest.mark.slow
def test_damaged_payload_or_header_is_rejected_or_gives_a_working_filter():
    chooser, replica = random.Random(1), prepared()
    originals = {"RESTORE new 0": PAYLOAD[:-FOOTER_BYTES], "BF.LOADCHUNK new 1": chunks(replica, "k")[0][1]}
    outcomes = set()
    for text, original in [*originals.items()] * 400:
        data = bytearray(original)
        data[chooser.randrange(1, len(data))] = chooser.randrange(256)
        reply = call(replica, text, with_footer(bytes(data), 9) if "RESTORE" in text else bytes(data))
        outcomes.add(reply == b"OK")
        if reply == b"OK":
            assert call(replica, "BF.ADD new x") in (0, 1)
            assert call(replica, "BF.EXISTS new x") == 1
        else:
            assert reply.startswith(("ERR Bad data format", "ERR received bad data"))
        assert call(replica, "DEL new") == (reply == b"OK")
    assert outcomes == {True, False}


# -- the cluster format


def test_entry_of_the_previous_format_creates_no_filter():
    replica = prepared(WITH_BLOOM_FILTERS - 1)
    for entry in DATA_TYPE.commands:
        arguments = [b"1"] * (abs(entry.arity) - 1)
        assert "upgrade finalize" in call(replica, entry.title, *arguments)
    assert call(replica, "RESTORE new 0", PAYLOAD) == "ERR Bad data format"
    assert call(replica, "KEYS *") == [b"s"]
