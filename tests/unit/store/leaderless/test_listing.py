"""KEYS, SCAN and key counts in leaderless keyspaces, and finding the keyspace of a pattern."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.replies import parse_reply
from xxhash import xxh3_64_intdigest

from comity.node.groups.keyed.key_walks import KeyWalk
from comity.node.groups.keyed.pages import merge_pages, read_page
from comity.node.runtime.messages.core import ListedKey, PageRequest
from comity.store.compat import replies
from comity.store.compat.glob import matcher
from comity.store.errors import CommandError
from comity.store.leaderless.keyed_store import CLIENT
from comity.store.leaderless.scan import count_visible_keys, keyspace_of, keyspace_of_pattern


@pytest.mark.parametrize(
    ("pattern", "name"),
    [
        (b"carts:*", b"carts"),
        (b"carts:1[0-9]:?", b"carts"),
        (b"carts:", b"carts"),
        (b":*", b""),
        (rb"ca\rts:*", b"carts"),
        (rb"odd\*:*", b"odd*"),
        (rb"odd\:x", b"odd"),
        (b"carts*", None),
        (b"c*:1", None),
        (b"cart?:1", None),
        (b"[c]arts:1", None),
        (b"carts", None),
        (b"*", None),
        (b"", None),
        (b"carts\\", None),
    ],
)
def test_literal_prefix_before_first_colon_is_the_keyspace(pattern: bytes, name: bytes | None) -> None:
    assert keyspace_of_pattern(pattern) == name


@pytest.mark.slow
@given(pattern=st.text("ab:*?[]\\^-").map(str.encode), key=st.text("ab:*").map(str.encode))
def test_keys_matching_a_pattern_belong_to_its_keyspace(pattern: bytes, key: bytes) -> None:
    name = keyspace_of_pattern(pattern)
    if name is not None and matcher(pattern)(key):
        assert key.partition(b":")[:2] == (name, b":")


def test_scan_keyspace_comes_from_last_match_and_is_none_if_malformed() -> None:
    assert keyspace_of([b"scan", b"0", b"MATCH", b"a:*", b"COUNT", b"5"]) == b"a"
    assert keyspace_of([b"SCAN", b"0", b"match", b"a:*", b"match", b"b:*"]) == b"b"
    assert keyspace_of([b"SCAN", b"0"]) is None
    assert keyspace_of([b"SCAN", b"x", b"MATCH", b"a:*"]) is None
    assert keyspace_of([b"SCAN", b"0", b"MATCH", b"a:*", b"COUNT"]) is None


class Cells:
    """A fake store of cells in hash order. A small `bits` forces hash collisions."""

    def __init__(self, count: int, bits: int = 64) -> None:
        keys = [CLIENT + b"a:%d" % number for number in range(count)] + [b"book", b"its"]
        self.sorted = sorted((xxh3_64_intdigest(key) >> 64 - bits << 64 - bits, key) for key in keys)

    def walk(self, position: int) -> Iterator[tuple[int, bytes, bytes]]:
        for place, key in self.sorted:
            if place >= position:
                yield place, key, b"gone" if key.endswith(b"7") else b"there"


def is_live(cell: bytes) -> bool:
    return cell == b"there"


def list_cells(args, cells):
    """Return the reply to a KEYS or SCAN command, paging through a single replica."""

    def describe(place, key, cell):
        return ListedKey(place, key, (0, 0), b"string" if is_live(cell) else b"", 0)

    info = SimpleNamespace(name=args[0].decode().lower())
    try:
        walk = KeyWalk(SimpleNamespace(info=info, commands=[args], arrived_ns=0), 1)
    except CommandError as error:
        return replies.error(error.text)
    while True:
        request = PageRequest(1, 1, 1, walk.position, walk.records_per_page, walk.pattern)
        page = read_page(SimpleNamespace(peek_with_pauses=cells.walk), request, describe)
        if reply := walk.on_page(*merge_pages([page], 0)):
            return reply


EXPECTED_KEYS = {b"a:%d" % number for number in range(100) if number % 10 != 7}


def test_keys_omits_deleted_and_internal_keys() -> None:
    cells = Cells(100)
    found = parse_reply(list_cells([b"KEYS", b"a:*"], cells))
    assert isinstance(found, list)
    assert len(found) == 90
    assert set(found) == EXPECTED_KEYS
    assert parse_reply(list_cells([b"KEYS", b"a:1?"], cells)) != []


@pytest.mark.parametrize("bits", [2, 4, 64])
@pytest.mark.parametrize("count", [b"1", b"7", b"1000"])
def test_full_scan_returns_every_key_once(bits: int, count: bytes) -> None:
    cells = Cells(100, bits)
    cursor = b"0"
    found: list[bytes] = []
    for _ in range(200):
        args = [b"SCAN", cursor, b"MATCH", b"a:*", b"COUNT", count]
        following: Any = parse_reply(list_cells(args, cells))
        cursor = following[0]
        found += following[1]
        if cursor == b"0":
            break
    assert len(found) == 90
    assert set(found) == EXPECTED_KEYS


@pytest.mark.parametrize(
    ("args", "error"),
    [
        ((b"SCAN", b"x", b"MATCH", b"a:*"), "ERR invalid cursor"),
        ((b"SCAN", b"0", b"MATCH", b"a:*", b"COUNT", b"0"), "ERR syntax error"),
        ((b"SCAN", b"0", b"MATCH", b"a:*", b"COUNT", b"x"), "ERR value is not an integer or out of range"),
    ],
)
def test_malformed_scan_gives_redis_error(args: tuple[bytes, ...], error: str) -> None:
    assert str(parse_reply(list_cells(args, Cells(3)))) == error


def test_key_count_is_exact_below_limit_and_estimated_above() -> None:
    cells = Cells(10_000)
    assert count_visible_keys(cells.walk, is_live, limit=20_000) == (9_000, True)
    estimated, exact = count_visible_keys(cells.walk, is_live, limit=2_000)
    assert not exact
    assert abs(estimated - 9_000) < 500
    assert count_visible_keys(Cells(0).walk, is_live) == (0, True)


@pytest.mark.parametrize(
    ("keys", "others", "expected"),
    [(50, 1500, (45, True)), (50, 30_000, (None, False)), (5000, 20_000, None)],
)
def test_records_for_an_absent_replica_never_change_the_key_count(keys, others, expected) -> None:
    cells = Cells(keys)
    before = count_visible_keys(cells.walk, is_live, limit=256)
    names = [b"delta%d" % number for number in range(others)]
    cells.sorted = sorted([*cells.sorted, *((xxh3_64_intdigest(name), name) for name in names)])
    assert count_visible_keys(cells.walk, is_live, limit=256) == (expected or before)


def test_sampled_key_count_reads_few_large_values() -> None:
    read = []

    def walk(position):
        for place, key, _ in Cells(300).walk(position):
            read.append(key)
            yield place, key, bytes(1 << 20)

    assert not count_visible_keys(walk, bool, limit=256)[1]
    assert len(read) <= 5
    assert count_visible_keys(walk, bool) == (300, True)
