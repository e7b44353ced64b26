"""The rows for strings, bitmaps, HyperLogLogs, Bloom filters, JSON documents and revisioned maps."""

import json
import random

from benchmarks.cliffs.connection import flat
from benchmarks.cliffs.servers import Server
from benchmarks.stalls.collection_rows import members
from benchmarks.stalls.rows import DataSet, Size, load, member, read, write
from comity.store.commands.lcs import MAX_BYTE_PAIRS, MAX_BYTES
from comity.store.limits import MAX_STRING_BYTES
from comity.units import MIB

DAYS = [f"day{n}" for n in range(365)]
BLOOM_CAPACITY, BLOOM_ITEMS = 97_000_000, 10_000
MAP_NAMES = 100_000
JSON_RECORDS = 330_000
"""With six values each, these make a document of nearly 2,000,000 values and 16 MiB."""


def _noise(size: int) -> bytes:
    return random.Random(size).randbytes(size)


def _build_strings(server: Server, size: Size) -> None:
    piece = _noise(size.of(MIB))
    for _ in range(MAX_STRING_BYTES // MIB):
        server.admin("APPEND", "big", piece)
    server.admin("SET", "long", _noise(size.of(MAX_BYTES - 200)))
    server.admin("SET", "short", _noise(MAX_BYTE_PAIRS // MAX_BYTES - 1))


def _build_sketches(server: Server, size: Size) -> None:
    load(server, 20_000, lambda part: [("PFADD", "day", *map(member, part))])
    load(server, len(DAYS), lambda part: [("COPY", "day", DAYS[n]) for n in part])


def _build_filter(server: Server, size: Size) -> None:
    server.admin("BF.RESERVE", "big", 0.01, size.of(BLOOM_CAPACITY))
    server.admin("BF.MADD", "big", *members(size.of(BLOOM_ITEMS)))


def _build_map(server: Server, size: Size) -> None:
    server.admin("REV.OPEN", "big", "cluster", 0, "NEW")
    server.admin("REV.GRANT", "big", 60, "ID", 1)
    load(
        server, size.of(MAP_NAMES), lambda part: [("REV.PUT", "big", member(n), n, "LEASE", 1) for n in part]
    )


def _document(size: Size) -> str:
    records = [{"id": n, "name": f"item-{n}", "tags": [1, 2]} for n in range(size.of(JSON_RECORDS))]
    return json.dumps(records, separators=(",", ":"))


STRING = DataSet(
    "string",
    _build_strings,
    [
        read("LCS long short IDX"),
        read("GETBIT big 12345"),
        read("BITCOUNT big"),
        read(
            "BITFIELD_RO with 100,000 fields",
            lambda size: [("BITFIELD_RO", "big", *flat(("GET", "u8", n) for n in range(size.of(100_000))))],
        ),
        write("SETBIT big 12345 1"),
        write("SETRANGE big 12345 text"),
        read("GET big"),
        write("BITOP OR other big big"),
        write("SET of 100 MiB", lambda size: [("SET", "other", _noise(size.of(MAX_STRING_BYTES)))]),
    ],
)
HYPERLOGLOG = DataSet(
    "hyperloglog",
    _build_sketches,
    [
        read("PFCOUNT day0"),
        read("PFCOUNT of 365 keys", lambda _: [("PFCOUNT", *DAYS)]),
        write("PFMERGE of 365 keys", lambda _: [("PFMERGE", "other", *DAYS)]),
        write("PFADD of every element", lambda size: [("PFADD", "other", *members(size.elements))]),
    ],
)
BLOOM = DataSet(
    "bloom",
    _build_filter,
    [
        read(
            "BF.MEXISTS of 10,000 items", lambda size: [("BF.MEXISTS", "big", *members(size.of(BLOOM_ITEMS)))]
        ),
        read("BF.SCANDUMP big 1"),
        write("BF.MADD of 10,000 items", lambda size: [("BF.MADD", "big", *range(size.of(BLOOM_ITEMS)))]),
        write("COPY big other"),
    ],
)
JSON = DataSet(
    "json",
    lambda server, size: server.admin("JSON.SET", "big", "$", _document(size)),
    [
        read("JSON.GET big"),
        read("JSON.GET big $[0].name"),
        read("JSON.GET big $..id"),
        read("JSON.GET big $[?(@.id==7)].name"),
        read("JSON.RESP big"),
        write("JSON.NUMINCRBY big $[0].id 1"),
        write("JSON.NUMINCRBY big $[*].id 1"),
        write("JSON.SET of 16 MiB", lambda size: [("JSON.SET", "other", "$", _document(size))]),
    ],
)
REVISIONED_MAP = DataSet(
    "revmap",
    _build_map,
    [
        read("REV.RANGE big ! TO ~"),
        read("REV.RANGE big ! TO ~ REV 9 LIMIT 5"),
        read("REV.EVENTS big 1 PREV"),
        read("REV.TXN_RO big IF ! TO ~ MOD > 0"),
        write("REV.DELETE big ! TO ~ PREV"),
        write("REV.REVOKE and REV.TICK", lambda _: [("REV.REVOKE", "big", 1), ("REV.TICK", "big")]),
    ],
    runs_on_peers=False,
)
