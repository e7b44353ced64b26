"""The key browser's text form of bytes, its grouping, and its rules on which requests may read data."""

import asyncio
from collections.abc import Sequence
from ipaddress import ip_address
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.formats.escaping import escape, unescape, unescape_pattern
from comity.server.admin.http import Request
from comity.server.admin.key_browser import queries
from comity.server.admin.key_browser.exposure import Exposure
from comity.server.admin.key_browser.session import Command, Session
from comity.store.compat.glob import matcher

HOME, NODE, OTHER = "127.0.0.1", "192.0.2.1", "192.0.2.9"
ANY = "0.0.0.0"  # Nothing is bound.


@pytest.mark.slow
@given(st.binary(max_size=20) | st.text(max_size=10).map(str.encode))
def test_text_form_is_printable_and_reversible(data: bytes) -> None:
    text = escape(data)
    assert text.isprintable()
    assert unescape(text.encode()) == data


def test_invisible_and_invalid_bytes_are_escaped() -> None:
    assert escape("é\u202e\n\\".encode() + b"\xff\0") == r"é\xe2\x80\xae\n\\\xff\x00"


def test_escapes_in_a_pattern_match_literally() -> None:
    matches = matcher(unescape_pattern(rb"\xff\x2a\?\\*"))
    assert matches(b"\xff*?\\rest")
    assert not matches(b"\xffa?\\rest")


class ListedKeys(Session):
    """A session that scans a list of keys, and knows nothing else about them."""

    def __init__(self, keys: list[bytes]) -> None:
        self.keys = keys

    async def call(self, *command: bytes) -> Any:
        _, cursor, _, pattern, _, count = command
        start, end = int(cursor), int(cursor) + int(count)
        return b"%d" % (end if end < len(self.keys) else 0), [*filter(matcher(pattern), self.keys[start:end])]

    async def call_optional(self, commands: Sequence[Command]) -> list[Any]:
        return [None] * len(commands)


def search(keys: list[bytes], match: str, by_prefix: bool = True) -> tuple[list[str], list[Any]]:
    """Return the keys and the prefixes of a search that has only one page."""
    pattern = unescape_pattern(match.encode())
    assert len(pattern) <= queries.MAX_KEY_BYTES
    page = asyncio.run(queries.search(ListedKeys(keys), pattern, "", b"", by_prefix=by_prefix))
    assert page["cursor"] is None
    return [row["key"]["text"] for row in page["keys"]], page["prefixes"]


def test_one_page_counts_thousands_of_keys_by_prefix() -> None:
    keys = [b"%b:%d" % (name, number) for name in (b"b", b"a:x") for number in range(2000)]
    assert search([*keys, b"c:1", b"d", b"d"], "*") == (
        ["c:1", "d"],
        [{"prefix": "a:", "match": "a:*", "count": 2000}, {"prefix": "b:", "match": "b:*", "count": 2000}],
    )
    assert search(keys, "a:*") == ([], [{"prefix": "a:x:", "match": "a:x:*", "count": 2000}])


@pytest.mark.parametrize(
    "prefix", ["celery-task-meta-", "rate_limit_", "/cache/page/", "_kombu.binding.", "my-app:"]
)
def test_keys_with_other_separators_share_their_longest_prefix(prefix: str) -> None:
    keys = [f"{prefix}{number}-a".encode() for number in range(1000)]
    assert search(keys, "*") == ([], [{"prefix": prefix, "match": f"{prefix}*", "count": 1000}])


@pytest.mark.parametrize(("match", "by_prefix"), [("*", False), ("?:*", True), ("*[12]", True)])
def test_keys_are_grouped_only_on_request_and_for_a_prefix_pattern(match: str, by_prefix: bool) -> None:
    assert search([b"a:b:1", b"a:b:2"], match, by_prefix) == (["a:b:1", "a:b:2"], [])


KEY_PARTS = [b":", b"a:", b"-", b"a/", b"*", b"?", b"[", b"]", b"\\", b"\xff", b"\n", b"x2a", b"*" * 600]


@pytest.mark.slow
@given(st.sets(st.lists(st.sampled_from(KEY_PARTS), max_size=3).map(b"".join), max_size=30))
def test_following_the_prefixes_finds_each_key_once(keys: set[bytes]) -> None:
    def reached(match: str) -> list[str]:
        found, prefixes = search(sorted(keys), match)
        for each in prefixes:
            below = reached(each["match"])
            assert len(below) == each["count"]
            found += below
        return found

    assert sorted(reached("*")) == sorted(map(escape, keys))


@pytest.mark.parametrize(
    ("mode", "redis", "local", "remote", "headers", "for_anonymous", "for_password"),
    [
        ("auto", HOME, HOME, HOME, {"host": "localhost:6579"}, True, True),
        ("auto", NODE, "::1", "::1", {"host": "[::1]:6579"}, True, True),
        ("off", HOME, HOME, HOME, {"host": HOME}, False, False),
        # The admin port listens on more addresses than the Redis port.
        ("auto", HOME, NODE, OTHER, {"host": NODE}, False, False),
        ("auto", HOME, NODE, OTHER, {"host": "localhost"}, False, False),
        ("auto", ANY, "2001:db8::1", "2001:db8::9", {"host": "[2001:db8::1]"}, False, False),
        ("on", HOME, NODE, OTHER, {"host": NODE}, True, True),
        # Both ports listen on the address, but a firewall may tell them apart.
        ("auto", NODE, NODE, OTHER, {"host": "db.example"}, False, True),
        ("auto", ANY, f"::ffff:{NODE}", OTHER, {"host": NODE}, False, True),
        # A reverse proxy.
        ("auto", HOME, HOME, HOME, {"host": "proxy.example"}, False, False),
        ("auto", HOME, HOME, HOME, {"host": HOME, "x-forwarded-for": OTHER}, False, False),
        ("auto", ANY, NODE, OTHER, {"host": NODE, "forwarded": "for=unknown"}, False, False),
        ("on", HOME, HOME, HOME, {"host": "proxy.example", "via": "1.1 proxy"}, True, True),
        # DNS rebinding.
        ("auto", HOME, HOME, HOME, {"host": "intranet"}, False, False),
        ("auto", HOME, HOME, HOME, {}, False, False),
        ("on", ANY, NODE, OTHER, {"host": "rebound.example"}, False, True),
    ],
)
def test_data_is_readable_only_where_the_redis_port_is_reachable(
    mode: str,
    redis: str,
    local: str,
    remote: str,
    headers: dict[str, str],
    for_anonymous: bool,
    for_password: bool,
) -> None:
    exposure = Exposure(mode, [ip_address(redis)])
    request = Request(method="GET", path="/keys", headers=headers, body=b"", local=local, remote=remote)
    allowed = [
        not exposure.refusal(request, anonymous=anonymous, allowed_hosts={"proxy.example"})
        for anonymous in (True, False)
    ]
    assert allowed == [for_anonymous, for_password]
