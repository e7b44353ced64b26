"""DUMP and RESTORE of JSON documents, in each of RedisJSON's encodings."""

import random

import pytest
from tests.support.state_machines import Log, Replica

from comity.formats.errors import FormatError
from comity.ops.transfer.equality import payload_digest
from comity.ops.transfer.payloads import payload_commands
from comity.store.rdb.payloads import with_footer
from comity.store.rdb.writing import string
from comity.store.types.json import documents


def payload(encoding, fields):
    return with_footer(b"\7\x81" + bytes.fromhex("45e25238df912c") + bytes([encoding]) + fields + b"\0")


def cbor(digits):
    return payload(4, b"\5" + string(bytes.fromhex(digits)))


TREE = bytes.fromhex(
    "0220 0202"  # An object with two members.
    "024080 050161 024040 0204"  # "a" is an array of four values.
    "0201 0210 050131 0208 0281fffffffffffffffe 0204 04000000000000f83f"
    "024080 050162 0202 05c007"  # "b" is a string, which RDB has stored as an integer.
)
SAMPLES = {
    "tree": (payload(0, TREE), b'{"a":[null,true,-2,1.5],"b":"7"}'),
    "text with an index": (payload(2, b"\5\3[1]\2\1\5\1i\5\1$"), b"[1]"),
    "text without an index": (payload(2, b"\5\3[1]\2\0"), b"[1]"),
    "text": (payload(3, b"\5" + string(b'{"b": 1E2, "a": "\\u00e9"}')), '{"b":100.0,"a":"é"}'.encode()),
    "compressed text": (payload(3, b'\5\xc3\x08\x0c\x01"a\xe0\0\0\0"'), b'"%b"' % (b"a" * 10)),
    "CBOR containers": (
        cbor("a2 6162 83f4f5f6 62c3a9 82a080"),
        '{"b":[false,true,null],"é":[{},[]]}'.encode(),
    ),
    "CBOR integers": (cbor("84 17 1903e8 3863 1bffffffffffffffff"), b"[23,1000,-100,18446744073709551615]"),
    "CBOR floats": (cbor("84 f93e00 fa47c35000 fb3ff199999999999a f97c00"), b"[1.5,100000.0,1.1,null]"),
    "unsigned arrays": (
        cbor("84 d840 42ff01 d845 42ff01 d846 44ff010000 d847 48ff01000000000080"),
        b"[[255,1],[511],[511],[9223372036854776319]]",
    ),
    "signed arrays": (
        cbor("84 d848 42ff01 d84d 42feff d84e 44fdffffff d84f 48fcffffffffffffff"),
        b"[[-1,1],[-2],[-3],[-4]]",
    ),
    "float arrays": (
        cbor("84 d854 42003e da00010000 44c03f20c1 d855 449a99993e d856 489a9999999999b93f"),
        b"[[1.5],[1.5,-10.0],[0.30000001192092896],[0.1]]",
    ),
}


def restored(dump):
    """Return the text that RESTORE stores, or its error."""
    reply, text = Replica(Log()).run([b"RESTORE", b"k", b"0", dump], [b"JSON.GET", b"k"])
    assert (reply == b"+OK\r\n") == (text != b"$-1\r\n")
    return reply if reply.startswith(b"-") else text.split(b"\r\n")[1]


def test_dump_has_encoding_3():
    _, dump = Replica(Log()).run([b"JSON.SET", b"k", b"$", b"[ 1 ]"], [b"DUMP", b"k"])
    assert dump.split(b"\r\n", 1)[1][:-2] == payload(3, b"\5\3[1]")


@pytest.mark.parametrize("name", SAMPLES)
def test_every_encoding_is_restored_and_imported(name):
    dump, text = SAMPLES[name]
    assert restored(dump) == text
    assert payload_commands(b"k", dump) == [(b"JSON.SET", b"k", b"$", text)]
    assert payload_digest(dump, 0) == payload_digest(payload(3, b"\5" + string(text)), 0)


@pytest.mark.parametrize(
    ("dump", "reason"),
    [
        (payload(5, b"\5\1x"), "unknown encoding 5"),
        (payload(3, b"\5\2[1"), "line 1 column 3"),
        (cbor("81" * 129 + "00"), "128 levels"),
        (payload(0, b"\2\x40\x40\2\1" * 129 + b"\2\1"), "128 levels"),
        (cbor("9bffffffffffffffff"), "2000000 values"),
        (cbor("61ff"), "not UTF-8"),
        (cbor("c100"), "unknown CBOR item"),
    ],
    ids=range(7),
)
def test_document_that_comity_cannot_hold_is_rejected_with_the_reason(dump, reason):
    assert reason.encode() in restored(dump)
    with pytest.raises(FormatError, match=reason):
        payload_commands(b"k", dump)


def test_damaged_payload_is_rejected_or_gives_a_valid_document():
    generator, replica = random.Random(1), Replica(Log())
    for dump, _ in [*SAMPLES.values()] * 40:
        at = generator.randrange(9, len(dump) - 10)
        damaged = with_footer(dump[:at] + generator.randbytes(generator.randint(0, 2)) + dump[at + 1 : -10])
        reply, text = replica.run([b"RESTORE", b"k", b"0", damaged, b"REPLACE"], [b"JSON.GET", b"k"])
        if reply == b"+OK\r\n":
            stored = text.split(b"\r\n")[1]
            assert (
                documents.render(documents.parse(stored)) == stored == payload_commands(b"k", damaged)[0][3]
            )
        else:
            assert reply.startswith(b"-ERR")
            with pytest.raises(FormatError):
                payload_commands(b"k", damaged)


@pytest.mark.parametrize(
    "data",
    [cbor("99 4e20" + "00" * 20_000), payload(3, b"\5" + string(b'"%b"' % (b"a" * 600_000)))],
    ids=["many values", "long text"],
)
def test_restoring_a_large_document_reports_its_progress(data):
    replica, seen = Replica(Log()), []
    replica.machine.on_progress = seen.append
    assert replica.run([b"RESTORE", b"k", b"0", data]) == [b"+OK\r\n"]
    assert max(seen, default=0) >= 20_000


def test_decoding_stops_once_the_strings_are_too_long(monkeypatch):
    monkeypatch.setattr(documents, "MAX_BYTES", 5)
    damaged_later = cbor("83 63616161 63616161 ff")
    assert b"bytes" in Replica(Log()).run([b"RESTORE", b"k", b"0", damaged_later])[0]
