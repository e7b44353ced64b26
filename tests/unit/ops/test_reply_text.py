"""Replies are read with their types, and shown as redis-cli shows them."""

from io import BytesIO

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.formats.errors import ProtocolError
from comity.formats.inline import quoted, split_inline
from comity.ops.reply_text import formatted_text, raw_text, read_reply

REPLIES = [
    (b"+OK\r\n", b"OK", b"OK"),
    (b"$2\r\nOK\r\n", b'"OK"', b"OK"),
    (b'$5\r\n\r\n"\\\xff\r\n', rb'"\r\n\"\\\xff"', b'\r\n"\\\xff'),
    (b"-ERR no\r\n", b"(error) ERR no", b"ERR no"),
    (b":-3\r\n", b"(integer) -3", b"-3"),
    (b"$-1\r\n", b"(nil)", b""),
    (b"*-1\r\n", b"(nil)", b""),
    (b"*0\r\n", b"(empty array)", b""),
    (b"*2\r\n*2\r\n:1\r\n_\r\n#t\r\n", b"1) 1) (integer) 1\n   2) (nil)\n2) (true)", b"1\n\n(true)"),
    (b"%1\r\n+a\r\n,1.5\r\n", b"1# a => (double) 1.5", b"a 1.5"),
    (b"~1\r\n+a\r\n", b"1~ a", b"a"),
    (b"=7\r\ntxt:a\nb\r\n", b"a\nb", b"a\nb"),
]


@pytest.mark.parametrize(("data", "formatted", "raw"), REPLIES)
def test_reply_is_shown_formatted_or_raw(data, formatted, raw):
    stream = BytesIO(data + b"next")
    reply = read_reply(stream)
    assert (formatted_text(reply), raw_text(reply), stream.read()) == (formatted, raw, b"next")


def test_truncated_reply_is_never_returned():
    for data, _, _ in REPLIES:
        for length in range(len(data)):
            with pytest.raises(EOFError):
                read_reply(BytesIO(data[:length]))


@pytest.mark.parametrize("data", [b"HTTP/1.1 400 Bad Request\r\n", b"$x\r\n", b"\r\n"])
def test_other_protocol_is_rejected(data):
    with pytest.raises(ProtocolError):
        read_reply(BytesIO(data))


def test_numbers_of_a_long_array_are_aligned():
    lines = formatted_text(read_reply(BytesIO(b"*10\r\n" + b"*2\r\n+a\r\n+b\r\n" * 10))).splitlines()
    assert lines[-4:] == [b" 9) 1) a", b"    2) b", b"10) 1) a", b"    2) b"]


@pytest.mark.slow
@given(st.lists(st.binary(max_size=20), max_size=3))
def test_shown_strings_can_be_typed_again(words):
    assert split_inline(b" ".join(map(quoted, words))) == words
