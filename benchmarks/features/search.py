"""Ranking beside SQLite's FTS5, and indexing and grouping beside the last release."""

import itertools
import math
import random
import sqlite3
from collections.abc import Sequence
from contextlib import closing
from functools import partial

from benchmarks.cliffs.connection import Command, wait_for
from benchmarks.every_command.measuring import Client, flushed_cpu_us
from benchmarks.features.bench import Bench, own_us, server_us

MAX_FTS5_RATIO = 5
MAX_BASELINE_RATIO = 1 / 3
VOCABULARY, WORDS_PER_DOCUMENT = 5000, 40
CREATE = "FT.CREATE index PREFIX 1 d: SCHEMA body TEXT tag TAG SORTABLE price NUMERIC SORTABLE"
GROUP = "FT.AGGREGATE index * GROUPBY 1 @tag REDUCE AVG 1 @price"
BEST_TEN = "SELECT body FROM texts WHERE texts MATCH ? ORDER BY rank LIMIT 10"


def _word(rng: random.Random) -> str:
    return "".join(rng.choices("bcdfghklmnprstaeiou", k=7)) + rng.choice(["", "", "s", "ing"])


def _texts(rng: random.Random, words: Sequence[str], count: int) -> list[str]:
    """Return texts in which the words follow Zipf's law. Nearly half of them have the first word."""
    weights = list(itertools.accumulate(1 / (rank + 10) for rank in range(len(words))))
    return [" ".join(rng.choices(words, cum_weights=weights, k=WORDS_PER_DOCUMENT)) for _ in range(count)]


def _indexing_us(client: Client, writes: Sequence[Command], total: int) -> float:
    """Return the CPU time per document, until the index has `total` documents and has stored them."""
    before_us = flushed_cpu_us(client)
    client.send(writes)
    wait_for(lambda: client("FT.SEARCH", "index", "*", "LIMIT", 0, 0) == [total], "the index")
    return (flushed_cpu_us(client) - before_us) / len(writes)


def _index(bench: Bench, texts: Sequence[str]) -> None:
    """Each round adds a part of the documents."""
    writes = [
        ("HSET", f"d:{number}", "body", text, "tag", f"t{number % 10}", "price", bench.random.randrange(1000))
        for number, text in enumerate(texts)
    ]
    for client in (bench.node, bench.baseline):
        wait_for(partial(client, "CONFIG", "SET", "comity-search-analysis", "redis"), "the setting")
        wait_for(partial(client, *CREATE.split()), "the index")
    rounds, total = [], 0
    for part in itertools.batched(writes, math.ceil(len(writes) / bench.options.rounds), strict=False):
        total += len(part)
        rounds.append((_indexing_us(bench.node, part, total), _indexing_us(bench.baseline, part, total)))
    title = f"Indexing {len(texts):,} texts of {WORDS_PER_DOCUMENT} words, per document"
    bench.judge(title, rounds, "the last release", MAX_BASELINE_RATIO)


def _query_us(client: Client, *command: str) -> float:
    return server_us(client, lambda each: each(*command), settles=False)


def _rank(bench: Bench, words: Sequence[str], texts: Sequence[str]) -> None:
    with closing(sqlite3.connect(":memory:")) as sqlite:
        sqlite.execute("CREATE VIRTUAL TABLE texts USING fts5(body, tokenize=porter)")
        sqlite.executemany("INSERT INTO texts VALUES(?)", zip(texts))
        sqlite.commit()

        def best_ten(terms: Sequence[str]) -> list[object]:
            return sqlite.execute(BEST_TEN, [" OR ".join(terms)]).fetchall()

        for what, terms in ("one common word", words[:1]), ("any of five words", words[5:10]):
            command = ("FT.SEARCH", "index", "|".join(terms))
            assert len(bench.node(*command)) // 2 == len(best_ten(terms))
            bench.row(
                f"FT.SEARCH, best 10 of {len(texts):,} for {what}",
                partial(_query_us, bench.node, *command),
                partial(own_us, partial(best_ten, terms), 3),
                "SQLite's FTS5",
                MAX_FTS5_RATIO,
            )


def _group(bench: Bench, count: int) -> None:
    command, nodes = GROUP.split(), (bench.node, bench.baseline)
    groups, expected = (sorted(client(*command)[1:]) for client in nodes)
    assert groups == expected, (groups, expected)
    ours, theirs = (partial(_query_us, client, *command) for client in nodes)
    bench.row(f"FT.AGGREGATE, GROUPBY over {count:,}", ours, theirs, "the last release", MAX_BASELINE_RATIO)


def search(bench: Bench) -> None:
    """Each size has its own nodes."""
    words = [_word(bench.random) for _ in range(VOCABULARY)]
    for size in bench.options.sizes:
        with Bench(bench.options) as sized:
            texts = _texts(sized.random, words, size)
            _index(sized, texts)
            _rank(sized, words, texts)
            _group(sized, size)
        bench.misses += sized.misses
