"""Vector searches on the read threads of a real node."""

import re
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from urllib.request import urlopen

from tests.support.real_nodes import running_node

COUNT, DIMENSIONS, CACHE_BYTES = 400, 1024, 1 << 20


def vector(first):
    return struct.pack("<f", first).ljust(4 * DIMENSIONS, b"\0")


def test_concurrent_searches_see_their_own_writes_with_a_cache_that_is_too_small(tmp_path, monkeypatch):
    monkeypatch.setenv("COMITY_VECTOR_CACHE_BYTES", str(CACHE_BYTES))

    def move_and_find(client):
        with closing(node.connect()) as connection:
            for step in range(10):
                key, place = b"k%d" % (40 * step + client), vector(1000 * (client + 1) + step)
                connection("HSET", key, "v", place)
                query = ("*=>[KNN 1 @v $q AS d]", "PARAMS", "2", "q", place, "DIALECT", "2")
                assert connection("FT.SEARCH", "i", *query, "RETURN", "1", "d") == [1, key, [b"d", b"0"]]

    with running_node(tmp_path) as node, ThreadPoolExecutor(3) as pool:
        loader = node.start().ready().connect()
        loader(
            *f"FT.CREATE i SCHEMA v VECTOR FLAT 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC L2".split()
        )
        for number in range(COUNT):
            loader("HSET", f"k{number}", "v", vector(number))
        loader.close()
        list(pool.map(move_and_find, range(3)))
        with urlopen(f"http://127.0.0.1:{node.admin}/metrics") as response:
            metrics = dict(
                re.findall(r"^comity_vector_cache_(\w+) (\S+)", response.read().decode(), re.MULTILINE)
            )
    assert 0.9 * CACHE_BYTES < float(metrics["bytes"]) <= CACHE_BYTES
    assert 30 * COUNT / 3 < float(metrics["misses_total"]) < 30 * COUNT * 2 / 3
