"""Differential test: random commands on collection types get the same replies from Valkey and comity.

The inline limit is lowered so that a few elements move a value between its small and large representations.
Skipped unless valkey-server 9 is installed: `micromamba create -p ./.programs -c conda-forge valkey-server`.
"""

import random
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from itertools import product
from typing import Any

import pytest
from tests.support.paged_strings import shrink_pages
from tests.support.reference_server import ComityMachine, Redis, running
from tests.support.replies import parse_reply
from tests.support.tiers import soak_except
from tests.support.type_commands import GRAMMAR, OTHERS, fill_template, templates

pytestmark = pytest.mark.no_processes


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    path = shutil.which("valkey-server")
    version = path and subprocess.run([path, "--version"], capture_output=True, text=True, check=False).stdout
    if path is None or not re.search(r"v=(9|\d\d)\.", version or ""):
        pytest.skip("valkey-server 9 is not installed")
    yield from running(path)


ABSOLUTE_EXPIRY_S = 4_000_000_000
UNORDERED = frozenset(
    b"SMEMBERS SUNION SINTER SDIFF SPOP SRANDMEMBER HKEYS HVALS HRANDFIELD ZRANDMEMBER ZDIFF".split()
)


def same_number(text: Any) -> Any:
    """Parse long numbers as floats, because Redis prints about one double in a thousand with excess
    digits.
    """
    return float(text) if isinstance(text, bytes) and re.fullmatch(rb"-?\d{16,}|-?[\d.]+e.*", text) else text


def comparable(args: list[bytes], reply: bytes) -> Any:
    name = args[0].upper()
    found: Any = parse_reply(reply) if reply[:1] in b"*~%" else reply
    if isinstance(found, dict) and args[1:2] == [b"STREAM"]:
        found = [part for pair in found.items() for part in pair]
    if name[:1] == b"Z" and isinstance(found, list):
        found = [same_number(each) for each in found]
    if name.startswith((b"GEOSEARCH", b"GEORADIUS")) and isinstance(found, list):
        # Members at equal distance may come in any order, and COUNT may omit any of them.
        pairs = [each if isinstance(each, list) else [each] for each in found]
        return [each[1:] for each in pairs], b"COUNT" not in args and sorted(each[0] for each in pairs)
    if name in UNORDERED and isinstance(found, list):
        return sorted(map(repr, found))
    if name == b"HGETALL" and isinstance(found, list):
        return sorted(zip(found[::2], found[1::2], strict=True))
    if args[:2] == [b"XINFO", b"STREAM"] and isinstance(
        found, list
    ):  # The radix tree statistics are an implementation detail.
        fields = dict(zip(found[::2], found[1::2], strict=True))
        return {name: value for name, value in fields.items() if not name.startswith(b"radix")}
    return found


@pytest.mark.parametrize("kind", GRAMMAR)
@pytest.mark.parametrize(("protocol", "entries"), soak_except(product([2, 3], [8, 128]), (2, 8), (3, 128)))
def test_random_commands_on_each_type_match_valkey(port: int, kind: str, protocol: int, entries: int) -> None:
    compare(port, kind, protocol, entries, batches=60)


@pytest.mark.parametrize("kind", ["string", "bitmap", "hyperloglog"])
@pytest.mark.parametrize(("page_bytes", "max_whole_bytes"), [(2, 0), (7, 10)])
def test_random_commands_on_paged_strings_match_valkey(
    monkeypatch: pytest.MonkeyPatch, port: int, kind: str, page_bytes: int, max_whole_bytes: int
) -> None:
    shrink_pages(monkeypatch, page_bytes, max_whole_bytes)
    compare(port, kind, 2, 8, batches=60, seed=page_bytes)


READING = {
    b"string": ["GET %b"],
    b"list": ["LRANGE %b 0 -1"],
    b"set": ["SMEMBERS %b"],
    b"hash": ["HGETALL %b"],
    b"zset": ["ZRANGE %b 0 -1 WITHSCORES"],
    b"stream": ["XRANGE %b - +", "XINFO STREAM %b FULL COUNT 0", "XINFO GROUPS %b"],
}


@pytest.mark.parametrize("kind", list(GRAMMAR))
def test_dump_and_restore_interoperate_with_valkey(port: int, kind: str) -> None:
    chooser = random.Random(kind)
    theirs, ours = Redis(port, 2), ComityMachine(2)
    restored = 0
    for _ in range(25):
        theirs.run([[b"FLUSHALL"]])
        theirs.run([fill_template(chooser, chooser.choice(templates(kind))) for _ in range(60)])
        for key in parse_reply(theirs.run([[b"KEYS", b"*"]])[0]):
            for source, target, name in ((theirs, ours, key), (ours, theirs, b"back")):
                dump = bulk_of(source.run([[b"DUMP", key]])[0])
                assert target.run([[b"RESTORE", name, b"0", dump, b"REPLACE"]]) == [b"+OK\r\n"]
            for template in READING[theirs.run([[b"TYPE", key]])[0][1:-2]]:
                command, again = (
                    [part % each if b"%" in part else part for part in template.encode().split()]
                    for each in (key, b"back")
                )
                replies = *theirs.run([command, again]), *ours.run([command])
                assert len({repr(comparable(command, reply)) for reply in replies}) == 1, (command, replies)
            restored += 1
    assert restored > 20


def bulk_of(reply: bytes) -> bytes:
    assert reply[:1] == b"$"
    return reply[reply.index(b"\n") + 1 : -2]


@pytest.mark.soak
@pytest.mark.parametrize("kind", GRAMMAR)
def test_hundred_thousand_random_commands_match_valkey(port: int, kind: str) -> None:
    for seed in range(20):
        compare(port, kind, 2 + seed % 2, (8, 128)[seed // 2 % 2], batches=200, seed=seed)


def differ_by_clock(args: list[bytes], left: bytes, right: bytes, elapsed_s: float) -> bool:
    """Return whether two replies differ only because the servers ran a relative TTL at different times."""
    if args[0] not in (b"TTL", b"HEXPIRETIME") or re.sub(rb":\d+", b":", left) != re.sub(
        rb":\d+", b":", right
    ):
        return False
    times = zip(*(map(int, re.findall(rb":(\d+)", reply)) for reply in (left, right)), strict=True)
    return all(abs(a - b) <= (0 if a == ABSOLUTE_EXPIRY_S else 1 + elapsed_s) for a, b in times)


def compare(port: int, kind: str, protocol: int, entries: int, batches: int, seed: int = 0) -> None:
    usual = templates(kind)
    others = OTHERS.split("|")
    if kind == "hyperloglog":  # PFCOUNT caches its result in Redis's value.
        others = [template for template in others if not template.startswith(("APPEND", "STRLEN", "GET"))]
    chooser = random.Random(f"{kind} {protocol} {entries}{seed or ''}")
    theirs, ours = Redis(port, protocol), ComityMachine(protocol)
    ours.machine._context.rows.set_inline_limit(entries)
    theirs.run([[b"FLUSHALL"]])
    began_s = time.monotonic()
    for _ in range(batches):
        commands = [
            fill_template(chooser, chooser.choice(others if chooser.random() < 0.03 else usual))
            for _ in range(25)
        ]
        for args, left, right in zip(commands, theirs.run(commands), ours.run(commands), strict=True):
            if differ_by_clock(args, left, right, time.monotonic() - began_s):
                continue
            assert comparable(args, left) == comparable(args, right), (
                f"{args}: redis {left!r}, ours {right!r}"
            )
