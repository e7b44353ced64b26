"""The RESP request parser: golden inputs, comparison with a reference parser, chunking and limits."""

import gc
import itertools
import tracemalloc
from random import Random
from unittest import mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from tests.support.alone import alone
from tests.support.malformed_requests import REFUSED, array
from tests.unit.formats.reference_parser import read_requests

from comity.formats import requests
from comity.formats.resp import RequestParser

MAX_REQUEST = 64 << 20
MAX_ARGUMENTS = 1 << 20


def feed_all(
    chunks: list[bytes], max_request: int = MAX_REQUEST, max_arguments: int = MAX_ARGUMENTS
) -> tuple[list[list[bytes]], str | None]:
    """Feed `chunks` to a new parser, checking its buffer size after each. Return the commands and
    the error.
    """
    parser = RequestParser(max_request, max_arguments)
    commands: list[list[bytes]] = []
    for chunk in chunks:
        commands += parser.feed(chunk)
        assert parser.pending_bytes <= max_request + 65536
        if parser.error is not None:
            assert parser.pending_bytes == 0
    return commands, None if parser.error is None else str(parser.error)


# -- golden bytes

ACCEPTED = [
    (b"*1\r\n$4\r\nPING\r\n", [[b"PING"]]),
    (b"*2\r\n$4\r\nECHO\r\n$0\r\n\r\n", [[b"ECHO", b""]]),
    (b"*2\r\n$3\r\nGET\r\n$4\r\n\r\n*1\r\n", [[b"GET", b"\r\n*1"]]),
    (b"PING\r\n", [[b"PING"]]),
    (b"PING\n", [[b"PING"]]),
    (b"\r\n\n  \r\nPING\r\n", [[b"PING"]]),
    (b"*0\r\n*-1\r\n*-7\r\n*1\r\n$4\r\nPING\r\n", [[b"PING"]]),
    (b"PING\r\n*1\r\n$4\r\nPING\r\nPING x\r\n", [[b"PING"], [b"PING"], [b"PING", b"x"]]),
    (b'SET a "x\\x41\\n\\"y"\r\n', [[b"SET", b"a", b'xA\n"y']]),
    (b"SET a 'x\\'\\n'\r\n", [[b"SET", b"a", b"x'\\n"]]),
    (b'SET a"b"\r\n', [[b"SET", b"ab"]]),
    (b'SET ""\r\n', [[b"SET", b""]]),
    (b"a\vb \fc\r\n", [[b"a\vb", b"c"]]),
    (b"PING\0more\r\n", [[b"PING"]]),
    (b">1\r\n", [[b">1"]]),
    (b"~1\r\n", [[b"~1"]]),
    (b"|1\r\n", [[b"|1"]]),
    (b"+OK\r\n", [[b"+OK"]]),
    (b"$4\r\nPING\r\n", [[b"$4"], [b"PING"]]),
]


@pytest.mark.parametrize(("data", "commands"), ACCEPTED)
def test_well_formed_requests_are_read_whole_and_byte_by_byte(
    data: bytes, commands: list[list[bytes]]
) -> None:
    assert read_requests(data, MAX_REQUEST, MAX_ARGUMENTS) == (commands, None)
    assert feed_all([data]) == (commands, None)
    assert feed_all([data[at : at + 1] for at in range(len(data))]) == (commands, None)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(("data", "text"), REFUSED)
def test_malformed_request_gives_redis_error_message(data: bytes, text: str) -> None:
    expected: tuple[list[list[bytes]], str] = ([], f"Protocol error: {text}")
    assert read_requests(data, MAX_REQUEST, MAX_ARGUMENTS) == expected
    assert feed_all([data]) == expected
    assert feed_all([data[at : at + 1] for at in range(len(data))]) == expected


@pytest.mark.parametrize(("data", "text"), REFUSED)
def test_parser_returns_commands_before_an_error_and_none_after(data: bytes, text: str) -> None:
    good = array(b"SET", b"k", b"v") + b"PING\r\n"
    parser = RequestParser()
    assert parser.feed(good + data + b"\r\n" + good) == [[b"SET", b"k", b"v"], [b"PING"]]
    assert str(parser.error) == f"Protocol error: {text}"
    assert parser.feed(good) == []
    assert parser.pending_bytes == 0


@pytest.mark.parametrize(
    "head",
    [
        b"POST / HTTP/1.1\r\nContent-Length: 40\r\n\r\n",
        b"PUT /x HTTP/1.1\r\nHost: 127.0.0.1:7001\r\n\r\n",
        b"GET / HTTP/1.1\r\nhost:a\r\n\r\n",
        b"post\n",
    ],
)
def test_http_request_body_is_never_parsed_as_commands(head: bytes) -> None:
    body = b"SET k v\r\n" + array(b"SET", b"k", b"v")
    for chunks in (
        [head + body],
        [head, body],
        [(head + body)[at : at + 1] for at in range(len(head + body))],
    ):
        commands, error = feed_all(chunks)
        assert error == "Protocol error: the request is HTTP, and this is a Redis port"
        assert [b"SET", b"k", b"v"] not in commands
    assert read_requests(head + body, MAX_REQUEST, MAX_ARGUMENTS) == (commands, error)


def test_http_keywords_are_allowed_inside_commands() -> None:
    assert feed_all([b"SET post host:\r\n"]) == ([[b"SET", b"post", b"host:"]], None)
    assert feed_all([array(b"POST", b"/")]) == ([[b"POST", b"/"]], None)


def test_inline_request_at_length_limit_is_accepted() -> None:
    assert feed_all([b"x" * 65536 + b"\n"]) == ([[b"x" * 65536]], None)
    assert feed_all([b"x" * 65536, b"\n"]) == ([[b"x" * 65536]], None)


# -- comparison with the reference parser

ARRAY_HEADERS = [
    b"*1\r\n",
    b"*2\r\n",
    b"*3\r\n",
    b"*0\r\n",
    b"*-1\r\n",
    b"*12345\r\n",
    b"*10\r\n",
    b"*99\r\n",
]
STRINGS = [b"$0\r\n\r\n", b"$1\r\nx\r\n", b"$4\r\nPING\r\n", b"$4\r\n*1\r\n\r\n"]
STRING_HEADERS = [b"$3\r\n", b"$10000\r\n", b"$300\r\n", b"$-1\r\n", b"$5"]
FOREIGN = [
    b"+OK\r\n",
    b":1\r\n",
    b"=5\r\ntxt:a\r\n",
    b"(1\r\n",
    b">1\r\n",
    b"~1\r\n",
    b"%1\r\n",
    b"|1\r\n",
    b"_\r\n",
    b"-E\r\n",
]
SINGLE = [bytes([byte]) for byte in b"*$\r\n10 '\"\\\0\v\f\xff"]
OTHER = [b"\r\n", b"\\x4", b"PING"]
token = st.sampled_from(ARRAY_HEADERS + STRINGS + STRING_HEADERS + FOREIGN + SINGLE + OTHER)
argument = st.one_of(
    st.binary(max_size=12),
    st.lists(token, max_size=4).map(b"".join),
    st.integers(0, 400).map(lambda size: b"v" * size),
)
request = st.lists(argument, min_size=1, max_size=5).map(lambda arguments: array(*arguments))
stream = st.one_of(
    st.lists(request, max_size=8).map(b"".join),
    st.lists(token, max_size=30).map(b"".join),
    st.lists(st.one_of(request, token, st.just(b"PING a 'b c'\r\n")), max_size=12).map(b"".join),
    st.binary(max_size=200),
)
limits = st.sampled_from([(MAX_REQUEST, MAX_ARGUMENTS), (1 << 20, 3), (300, 100), (60, 2), (10, 1)])


def split_at(data: bytes, cuts: list[int]) -> list[bytes]:
    """Split `data` into chunks at the offsets `cuts`, taken modulo its length plus one."""
    edges = [0, *sorted(cut % (len(data) + 1) for cut in cuts), len(data)]
    return [data[start:end] for start, end in itertools.pairwise(edges)]


@pytest.mark.slow
@settings(max_examples=1000)
@given(stream, st.lists(st.integers(0, 1 << 16), max_size=6), limits)
@example(b"*2\r\n$3\r\nGET\r\n$4\r\n\r\n*1\r\n", [23], (MAX_REQUEST, MAX_ARGUMENTS))
def test_arbitrary_chunks_match_reference_parser(
    data: bytes, cuts: list[int], limit: tuple[int, int]
) -> None:
    expected = read_requests(data, *limit)
    for long_bytes in (requests._LONG_BYTES, 20):
        with mock.patch.object(requests, "_LONG_BYTES", long_bytes):
            assert feed_all([data], *limit) == expected
            assert feed_all(split_at(data, cuts), *limit) == expected


@pytest.mark.slow
@settings(max_examples=400)
@given(stream, limits)
def test_byte_by_byte_input_matches_reference_parser(data: bytes, limit: tuple[int, int]) -> None:
    assert feed_all([data[at : at + 1] for at in range(len(data))], *limit) == read_requests(data, *limit)


@pytest.mark.slow
@settings(max_examples=400)
@given(st.lists(request, min_size=1, max_size=6), st.data())
def test_every_cut_of_well_formed_requests_gives_the_same_commands(
    parts: list[bytes], draw: st.DataObject
) -> None:
    data = b"".join(parts)
    expected = read_requests(data, MAX_REQUEST, MAX_ARGUMENTS)
    assert expected[1] is None
    cut = draw.draw(st.integers(0, len(data)))
    assert feed_all([data[:cut], data[cut:]]) == expected


# -- limits


@pytest.mark.slow
def test_long_arrays_match_reference_parser() -> None:
    for random in map(Random, range(300)):
        choices = [b"", b"abc", b"$3", b"\r", b"v" * 100, b"v" * 600, b"a\r\n$1\r\nb"]
        words = random.choices(choices, [50, 50, 50, 50, 50, 1, 1], k=random.randrange(60, 600))
        data = bytearray(array(*words) * 2)
        limit = random.choice((1 << 20, len(data) // 2, len(data) // 2 - 1, len(data) // 3)), 1000
        if random.random() < 0.5:
            data[random.randrange(len(data))] = random.choice(b"$*09\r\nx")
        chunks = split_at(bytes(data), random.sample(range(len(data)), random.randrange(4)))
        assert feed_all(chunks, *limit) == read_requests(bytes(data), *limit)


def peak_memory(chunks: list[bytes], parser: RequestParser) -> int:
    """Return the peak memory in bytes allocated while `parser` consumes `chunks`."""
    gc.collect(0)  # So that no collection is due during the measurement.
    tracemalloc.start()
    try:
        for chunk in chunks:
            parser.feed(chunk)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "header",
    [
        b"*1048576\r\n",
        b"*9999\r\n",
        b"*9999\r\n" * 12,
        b"*99\r\n" * 1000,
        b"*2\r\n$0\r\n\r\n*9999\r\n$1\r\na\r\n*9999\r\n",
        b"*1\r\n" * 6 + b"*1048576\r\n",
        b"*2\r\n$1\r\na\r\n$67108800\r\n",
        b"*1\r\n>9999999\r\n",
        b"*1\r\n~9999999\r\n",
        b"*1\r\n%9999999\r\n",
        b"*1\r\n|9999999\r\n",
        b">9999999\r\n",
        b"*1\r\n$4\r\nPING\r\n>9999999\r\n",
        b"*1\r\n$4\r\nPING\r\n~9999999\r\n",
    ],
)
@pytest.mark.parametrize("size", [1, 3, 7, 1000])
@alone
def test_declared_length_does_not_allocate_memory(header: bytes, size: int) -> None:
    parser = RequestParser()
    chunks = [header[at : at + size] for at in range(0, len(header), size)]
    assert peak_memory(chunks, parser) < 16_384
    assert parser.pending_bytes <= len(header)


@alone
def test_nested_arrays_take_memory_in_proportion_to_their_bytes() -> None:
    for one in (b"*1\r\n", b"*9\r\n", b"*1\r\n*0\r\n", b"*2\r\n$0\r\n\r\n"):
        data = one * (65536 // len(one))
        parser = RequestParser()
        assert peak_memory([data], parser) < 64 * len(data)
        assert str(parser.error) == "Protocol error: expected '$', got '*'"


def test_split_header_cannot_bypass_argument_limit() -> None:
    header = b"*2147483647\r\n"
    for cut in range(1, len(header)):
        parser = RequestParser()
        parser.feed(array(b"PING") + header[:cut])
        parser.feed(header[cut:])
        assert str(parser.error) == "Protocol error: invalid multibulk length"


def test_value_containing_resp_headers_is_treated_as_data() -> None:
    value = b"\r\n*2147483647\r\n$99999999999\r\n>99999999\r\n" * 50
    data = array(b"SET", b"k", value) * 3
    expected = [[b"SET", b"k", value]] * 3
    assert feed_all([data]) == (expected, None)
    for size in (1, 2, 5, 13, 64, 1000):
        assert feed_all([data[at : at + size] for at in range(0, len(data), size)]) == (expected, None)


def test_oversized_request_is_rejected_at_its_length_header() -> None:
    parser = RequestParser(1000, 100)
    parser.feed(b"*2\r\n$3\r\nSET\r\n$978\r\n")
    assert parser.error is None
    parser = RequestParser(1000, 100)
    parser.feed(b"*2\r\n$3\r\nSET\r\n$980\r\n")
    assert str(parser.error) == "Protocol error: request larger than 1000 bytes"
    parser = RequestParser(1000, 100)
    parser.feed(b"*2\r\n$3\r\nSET\r\n$536870912\r\n")
    assert str(parser.error) == "Protocol error: request larger than 1000 bytes"
    parser = RequestParser(1000, 100)
    parser.feed(b"*2\r\n$3\r\nSET\r\n$536870913\r\n")
    assert str(parser.error) == "Protocol error: invalid bulk length"
    parser = RequestParser(100, 1000)
    parser.feed(b"*17\r\n")
    assert str(parser.error) == "Protocol error: invalid multibulk length"


@pytest.mark.parametrize("spare", [0, 1])
def test_the_request_limit_is_exact(spare: int) -> None:
    data = array(b"SET", b"key", b"v" * 100)
    limit = len(data) - spare
    for chunks in (
        [data],
        [data * 2],
        [data[:20], data[20:]],
        [data[at : at + 1] for at in range(len(data))],
    ):
        commands, error = feed_all(chunks, limit, 10)
        assert (error is None) == (spare == 0)
        assert bool(commands) == (spare == 0)


def test_the_argument_limit_is_exact() -> None:
    for limit in (1, 2, 9, 10, 11, 99, 100, 9999, 10000, 10001, 20000):
        whole = array(*[b"a"] * limit)
        over = array(*[b"a"] * (limit + 1))
        assert feed_all([whole], max_arguments=limit) == ([[b"a"] * limit], None)
        assert feed_all([over], max_arguments=limit) == ([], "Protocol error: invalid multibulk length")


def test_large_value_in_small_chunks_is_parsed_only_twice(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    value = bytes(range(256)) * 40960
    data = array(b"SET", b"k", value)
    chunks = [data[at : at + 65536] for at in range(0, len(data), 65536)]
    parser = RequestParser()
    walks = 0
    real = RequestParser._parse_command

    def counted(self: RequestParser, buffer: bytes, start: int, commands: list[list[bytes]]) -> int:
        nonlocal walks
        walks += 1
        return real(self, buffer, start, commands)

    monkeypatch.setattr(RequestParser, "_parse_command", counted)
    commands: list[list[bytes]] = []
    for chunk in chunks:
        commands += parser.feed(chunk)
    assert commands == [[b"SET", b"k", value]]
    # Once for the headers and once when the value is complete. Other chunks are only appended.
    assert walks == 2


def test_a_long_line_byte_by_byte_is_searched_once_per_byte() -> None:
    parser = RequestParser()
    for length in range(1, 65537):
        parser.feed(b"x")
        assert parser._searched_offset == length
    assert parser.error is None
    parser.feed(b"x")
    assert str(parser.error) == "Protocol error: too big inline request"


@alone
def test_rejected_request_is_freed() -> None:
    parser = RequestParser()
    gc.collect()
    tracemalloc.start()
    try:
        parser.feed(b"*3\r\n$3\r\nSET\r\n$4000000\r\n" + b"v" * 2_000_000)
        parser.feed(b"v" * 2_000_000 + b"\r\n:1\r\n")
        assert tracemalloc.get_traced_memory()[0] < 16_384
    finally:
        tracemalloc.stop()
    assert str(parser.error) == "Protocol error: expected '$', got ':'"


@alone
def test_memory_is_freed_after_large_request() -> None:
    parser = RequestParser()
    data = array(b"SET", b"k", b"v" * (4 << 20))
    gc.collect()
    tracemalloc.start()
    try:
        parser.feed(data[:3_000_000])
        parser.feed(data[3_000_000:])
        assert tracemalloc.get_traced_memory()[0] < 16_384
    finally:
        tracemalloc.stop()
    assert parser.pending_bytes == 0
