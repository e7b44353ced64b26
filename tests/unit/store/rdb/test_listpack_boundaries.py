"""The two forms of a listpack's back-length, and what each cluster format makes of them."""

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.ops.transfer.payloads import is_portable, payload_commands
from comity.store.rdb.listpack import encode_listpack, listpack
from comity.store.rdb.payloads import with_footer
from comity.store.rdb.writing import length, string

BOUNDARY = b"x" * 16_378
SHORT, LONG = b"x\x7f\xff", b"x\0\xff\xff"
"""The end of that value, and its back-length in each form."""


def list_payload(*, long_backlens: bool, first: bytes = BOUNDARY) -> bytes:
    packed = encode_listpack([first, b"hello", b"world"], long_backlens=long_backlens)
    return with_footer(b"\x12\1\2" + string(packed), 11)


@pytest.mark.parametrize(
    ("size", "short", "long"),
    [
        (125, b"\x7f", b"\x7f"),
        (126, b"\1\x80", b"\1\x80"),
        (16_377, b"\x7f\xfe", b"\x7f\xfe"),
        (16_378, b"\x7f\xff", b"\0\xff\xff"),
        (16_379, b"\1\x80\x80", b"\1\x80\x80"),
        (2_097_146, b"\x7f\xff\xff", b"\0\xff\xff\xff"),
        (2_097_147, b"\1\x80\x80\x80", b"\1\x80\x80\x80"),
    ],
)
def test_both_forms_are_written_and_read(size: int, short: bytes, long: bytes) -> None:
    for long_backlens, backlen in ((False, short), (True, long)):
        data = encode_listpack([b"x" * size, 0], long_backlens=long_backlens)
        assert data.endswith(b"x" + backlen + b"\0\1\xff")
        assert list(listpack(data)) == [b"x" * size, b"0"]


@pytest.mark.parametrize(("number", "long_backlens"), [(9, True), (10, True), (10, False)])
def test_restore_reads_the_elements_after_the_boundary(number: int, long_backlens: bool) -> None:
    restore = [b"RESTORE", b"k", b"0", list_payload(long_backlens=long_backlens)]
    replies = Replica(Log(format=number)).run(restore, words("LRANGE k 1 -1"))
    assert replies[1] == b"*2\r\n$5\r\nhello\r\n$5\r\nworld\r\n"


def test_restore_of_format_9_misreads_the_short_form_as_it_always_has() -> None:
    restore = [b"RESTORE", b"k", b"0", list_payload(long_backlens=False)]
    assert Replica(Log(format=9)).run(restore, words("LINDEX k 1"))[1] == b"$3\r\n104\r\n"


@pytest.mark.parametrize(("number", "form"), [(8, LONG), (9, LONG), (10, SHORT)])
def test_dump_of_a_stream_has_the_form_that_its_format_restores(number: int, form: bytes) -> None:
    replica = Replica(Log(format=number))
    replica.run([b"XADD", b"k", b"1", b"f", BOUNDARY, b"g", b"v"])
    payload = replica.run(words("DUMP k"))[0].partition(b"\r\n")[2][:-2]
    assert form + b"\x81g" in payload
    replica.run([b"RESTORE", b"copy", b"0", payload])
    assert replica.run(words("XRANGE copy - +")) == replica.run(words("XRANGE k - +"))
    assert not is_portable(payload)
    assert (b"XADD", b"k", b"1-0", b"f", BOUNDARY, b"g", b"v") in payload_commands(b"k", payload)


def test_only_a_listpack_with_a_boundary_element_is_not_portable() -> None:
    assert not is_portable(list_payload(long_backlens=True))
    assert not is_portable(list_payload(long_backlens=False))
    assert is_portable(list_payload(long_backlens=False, first=BOUNDARY + b"x"))
    assert is_portable(with_footer(b"\0" + string(list_payload(long_backlens=False))))


def test_boundary_element_is_found_in_the_smallest_compressed_listpack() -> None:
    packed = encode_listpack([BOUNDARY])
    repeats = b"\xe0\xff\0" * 62 + b"\xe0\0\0"  # 62 times 264 bytes, and 9 more.
    data = b"\x0b" + packed[:12] + repeats + b"\2" + packed[-3:]
    payload = with_footer(b"\x12\1\2\xc3" + length(len(data)) + length(len(packed)) + data)
    assert payload_commands(b"k", payload) == [[b"RPUSH", b"k", BOUNDARY]]
    assert not is_portable(payload)
