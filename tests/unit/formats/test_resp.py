"""RESP2 and RESP3 reply encoding: golden bytes, and round trips through hiredis."""

import math

import hiredis
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.replies import parse_reply

from comity.formats import resp

GOLDEN = [
    (resp.OK, "2b4f4b0d0a"),
    (resp.simple("PONG"), "2b504f4e470d0a"),
    (resp.error("ERR no"), "2d455252206e6f0d0a"),
    (resp.error("a\r\nb"), "2d6120 20620d0a"),
    (resp.integer(0), "3a300d0a"),
    (resp.integer(1023), "3a313032330d0a"),
    (resp.integer(1024), "3a313032340d0a"),
    (resp.integer(-1), "3a2d310d0a"),
    (resp.bulk(b""), "24300d0a0d0a"),
    (resp.bulk(b"\r\n"), "24320d0a0d0a0d0a"),
    (resp.null(2), "242d310d0a"),
    (resp.null(3), "5f0d0a"),
    (resp.null_array(2), "2a2d310d0a"),
    (resp.null_array(3), "5f0d0a"),
    (resp.array([]), "2a300d0a"),
    (resp.array([resp.integer(1), resp.bulk(b"a")]), "2a320d0a3a310d0a24310d0a610d0a"),
    (resp.mapping([(resp.bulk(b"k"), resp.integer(1))], 2), "2a320d0a24310d0a6b0d0a3a310d0a"),
    (resp.mapping([(resp.bulk(b"k"), resp.integer(1))], 3), "25310d0a24310d0a6b0d0a3a310d0a"),
    (resp.verbatim(b"hi", 2), "24320d0a68690d0a"),
    (resp.verbatim(b"hi", 3), "3d360d0a7478743a68690d0a"),
    (resp.page("a\n\nb\n", 2), "2a330d0a2b610d0a2b0d0a2b620d0a"),
    (resp.page("a\nb", 3), "3d370d0a7478743a610a620d0a"),
    (resp.double(1.5, 2), "24330d0a312e350d0a"),
    (resp.double(1.5, 3), "2c312e350d0a"),
    (resp.double(3.0, 3), "2c330d0a"),
    (resp.double(math.inf, 3), "2c696e660d0a"),
    (resp.double(-math.inf, 3), "2c2d696e660d0a"),
    (resp.double(math.nan, 3), "2c6e616e0d0a"),
    (resp.boolean(True, 2), "3a310d0a"),
    (resp.boolean(False, 2), "3a300d0a"),
    (resp.boolean(True, 3), "23740d0a"),
    (resp.boolean(False, 3), "23660d0a"),
    (resp.members([resp.integer(1)], 2), "2a310d0a3a310d0a"),
    (resp.members([resp.integer(1)], 3), "7e310d0a3a310d0a"),
    (resp.push([resp.bulk(b"a")]), "3e310d0a24310d0a610d0a"),
]


@pytest.mark.parametrize(("encoded", "expected"), GOLDEN)
def test_replies_match_golden_bytes(encoded: bytes, expected: str) -> None:
    assert encoded.hex() == expected.replace(" ", "")


protocols = st.sampled_from([2, 3])
words = st.text(st.characters(exclude_characters="\r\n", exclude_categories=["Cs"]), max_size=30)


@pytest.mark.slow
@given(words)
def test_simple_string_round_trips(text: str) -> None:
    assert parse_reply(resp.simple(text)) == text.encode()


@pytest.mark.slow
@given(st.text(st.characters(exclude_categories=["Cs"]), max_size=30))
def test_error_round_trips_with_newlines_replaced(text: str) -> None:
    reply = parse_reply(resp.error("ERR " + text))
    assert isinstance(reply, hiredis.ReplyError)
    assert str(reply) == "ERR " + text.replace("\r", " ").replace("\n", " ")


def test_error_can_contain_non_utf8_bytes() -> None:
    assert resp.error("got '\udcff'") == b"-got '\xff'\r\n"


@given(st.integers(-(2**63), 2**63 - 1))
def test_integer_round_trips(number: int) -> None:
    assert parse_reply(resp.integer(number)) == number


@given(st.binary(max_size=200), protocols)
def test_bulk_and_verbatim_strings_round_trip(data: bytes, protocol: int) -> None:
    assert parse_reply(resp.bulk(data)) == data
    assert parse_reply(resp.verbatim(data, protocol)) == data


@given(protocols)
def test_null_round_trips(protocol: int) -> None:
    assert parse_reply(resp.null(protocol)) is None
    assert parse_reply(resp.null_array(protocol)) is None


@given(st.floats(), protocols)
def test_double_round_trips_exactly(number: float, protocol: int) -> None:
    found = float(parse_reply(resp.double(number, protocol)))
    assert found == number or (math.isnan(found) and math.isnan(number))
    assert math.copysign(1, found) == math.copysign(1, number) or math.isnan(number)


@given(st.booleans(), protocols)
def test_boolean_round_trips(value: bool, protocol: int) -> None:
    found = parse_reply(resp.boolean(value, protocol))
    assert found == value
    assert type(found) is (int if protocol == 2 else bool)


keys = st.lists(st.binary(max_size=20), max_size=10, unique=True)


@pytest.mark.slow
@given(keys, protocols)
def test_aggregates_round_trip(items: list[bytes], protocol: int) -> None:
    encoded = [resp.bulk(item) for item in items]
    assert parse_reply(resp.array(encoded)) == items
    assert parse_reply(resp.array([resp.array(encoded), resp.integer(1)])) == [items, 1]
    assert set(parse_reply(resp.members(encoded, protocol))) == set(items)
    pairs = [(one, resp.integer(number)) for number, one in enumerate(encoded)]
    mapping = parse_reply(resp.mapping(pairs, protocol))
    if protocol == 2:
        assert mapping == [part for number, item in enumerate(items) for part in (item, number)]
    else:
        assert mapping == {item: number for number, item in enumerate(items)}
    if items:
        pushed = parse_reply(resp.push(encoded))
        assert isinstance(pushed, hiredis.PushNotification)
        assert list(pushed) == items
