"""The rows for searches, aggregations and indexing."""

import random
import string

from benchmarks.cliffs.connection import Command, wait_for
from benchmarks.cliffs.servers import Server
from benchmarks.stalls.rows import DataSet, Size, load, read, write

DOCUMENTS = 10_000
"""The most results that a search returns."""
ITEMS = ",".join(f"item{n}" for n in range(45))
"""With one shop for each document, these make 450,000 groups."""
STEMMED_WORDS = 116_000
"""Nearly 1 MiB of distinct words."""
GROUPS = "FT.AGGREGATE orders * LOAD 2 @shop @items APPLY split(@items) AS item GROUPBY 2 @shop @item"


def _words(count: int, seed: int = 0) -> list[str]:
    rng = random.Random(seed)
    return ["".join(rng.choices(string.ascii_lowercase, k=8)) for _ in range(count)]


def _create(server: Server, name: str, definition: str) -> None:
    server.admin("FT.CREATE", name, *definition.split())
    wait_for(lambda: server.admin("FT.SEARCH", name, "*", "LIMIT", 0, 0), f"the index {name}")


def _build(server: Server, size: Size) -> None:
    _create(server, "orders", "ANALYSIS plain PREFIX 1 order: SCHEMA shop TAG total NUMERIC note TEXT NOSTEM")
    _create(server, "logs", "PREFIX 1 log: LANGUAGE english SCHEMA body TEXT")
    words = _words(size.of(500))

    def order(n: int) -> Command:
        note = f"common {words[n % len(words)]}"
        return "HSET", f"order:{n}", "shop", f"shop{n}", "total", n, "note", note, "items", ITEMS

    load(server, size.of(DOCUMENTS), lambda part: map(order, part))


def _search(terms: list[str]) -> list[Command]:
    return [("FT.SEARCH", "orders", "|".join(terms), "NOCONTENT")]


SEARCH = DataSet(
    "search",
    _build,
    [
        read("FT.SEARCH orders common WITHSCORES LIMIT 0 10000"),
        read("FT.SEARCH orders * SORTBY total DESC LIMIT 0 10000"),
        read("FT.SEARCH for 16,000 words", lambda size: _search(_words(size.of(16_000)))),
        read("FT.SEARCH for 128 fuzzy words", lambda _: _search([f"%%{word}%%" for word in _words(128, 1)])),
        read("FT.AGGREGATE of 450,000 groups", lambda _: [(*f"{GROUPS} REDUCE COUNT 0 LIMIT 0 10".split(),)]),
        write(
            "HSET of 1 MiB of words to stem",
            lambda size: [
                ("HSET", "log:1", "body", " ".join(_words(size.of(STEMMED_WORDS)))),
                ("FT.SEARCH", "logs", "*", "LIMIT", 0, 0),  # It waits for the indexing.
            ],
        ),
        write("FT.CREATE totals PREFIX 1 order: SCHEMA total NUMERIC"),
        write("FT.DROPINDEX orders DD"),
    ],
    runs_on_peers=False,
)
