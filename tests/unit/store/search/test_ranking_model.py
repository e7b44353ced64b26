"""Ranking by postings gives the hits of an index of format 16, which scores every match from its words."""

import json
import random

import pytest
from tests.support.search_shards import Shards, search_words
from tests.support.state_machines import SMALL, START_MS
from tests.support.tiers import soak_except

from comity.store.errors import CommandError
from comity.store.limits import StoreLimits
from comity.store.machine import indexer
from comity.store.search import key_sets, upkeep
from comity.store.search.effort import Effort
from comity.store.search.ranking import ceilings, ranker
from comity_selftest.state_checks.derived_state import find_stale_state

FIELDS = {"title": "TEXT WEIGHT {}", "body": "TEXT", "t": "TAG", "n": "NUMERIC"}
WORDS = ["red", "lamp", "lamps", "label", "desk", "green", "oak", "tea", "teas", "running", "run", "rare"]
SCORERS = ["TFIDF", "TFIDF", "TFIDF", "TFIDF.DOCNORM", "BM25", "BM25STD", "DISMAX"]
LIMITS = StoreLimits(replicated=SMALL.replicated)
KEY_COUNT = 70


def schema(on, weight):
    path = "$.{0} AS {0}" if on == "JSON" else "{0}"
    fields = " ".join(f"{path.format(name)} {kind.format(weight)}" for name, kind in FIELDS.items())
    return f"ON {on} LANGUAGE english SCORE 0.7 SCHEMA {fields}"


def random_text(rng):
    words = [*WORDS, *(f"w{n}" for n in range(rng.choice([1, 30])))]
    return " ".join(rng.choices(words, k=rng.choice([0, 1, 2, 4, 8, 16, 70])))


def random_writes(rng, on, key, now_ms):
    values = {
        "title": random_text(rng),
        "body": random_text(rng),
        "t": rng.choice("xyz"),
        "n": rng.randrange(5),
    }
    values = dict(rng.sample(sorted(values.items()), rng.choice([1, 3, 4, 4])))
    if rng.random() < 0.15:
        yield [b"DEL", key]
        return
    if on == "JSON":
        body = [random_text(rng) for _ in range(rng.randrange(4))]
        yield [b"JSON.SET", key, b"$", json.dumps(values | {"body": body}).encode()]
    else:
        yield [b"HSET", key, *(str(each).encode() for pair in values.items() for each in pair)]
        if rng.random() < 0.1:
            yield [b"HPEXPIREAT", key, b"%d" % (now_ms + 15), b"FIELDS", b"1", b"title"]
    if rng.random() < 0.1:
        yield [b"PEXPIREAT", key, b"%d" % (now_ms + 15)]


def random_query(rng, depth):
    one, two, three = rng.choices(WORDS, k=3)
    if not depth:
        return rng.choice(
            [
                *[one] * 6,
                *(f"@title:{one}", f"@body:{one}", f"{one[:2]}*", f"*{one[-2:]}", f"%{one}%", "absent"),
                *(f'"{one} {two}"', f'@body:"{one} {two}"', f'"{one} {two} {three}"'),
                f"({one} {two})=>{{$slop:{rng.randrange(2)};$inorder:true}}",
                *("@t:{x}", "@t:{x|y}", "@n:[1 3]", f"-{one}"),
            ]
        )
    parts = [f"({random_query(rng, rng.randrange(depth))})" for _ in range(rng.choice([2, 2, 3, 5]))]
    joined = rng.choice(["|".join(parts), "|".join(parts), " ".join(parts[:3]), f"{parts[0]} ~{parts[1]}"])
    return rng.choice(
        [joined, joined, joined, f"~({joined})", f"({joined})=>{{$weight:{rng.choice([0, 0.3, 7])}}}"]
    )


@pytest.fixture
def seen_ceilings(monkeypatch):
    """Make every ranked search use ceilings in small blocks, and collect them."""
    seen, blocks = [], ceilings.Ceilings.blocks

    def collecting(self):
        for block in map(list, blocks(self)):
            seen.extend(block)
            yield block

    monkeypatch.setattr(ceilings.Ceilings, "blocks", collecting)
    monkeypatch.setattr(ceilings, "BLOCK_KEYS", 25)
    monkeypatch.setattr(ranker, "MIN_SPARED_MATCHES", -100)
    monkeypatch.setattr(ranker, "MAX_TEXTS_PER_MATCH", 100)
    return seen


def compare(rng, reference, subject, seen_ceilings):
    """Compare one random search, and return the number of ceilings that it has used."""
    query, skipped = random_query(rng, rng.randrange(3)), rng.choice([(), (), (b"k1",)])
    options, count = f"WITHSCORES NOCONTENT SCORER {rng.choice(SCORERS)} LIMIT 0", rng.choice([1, 3, 10])
    try:
        expected = reference.search(search_words(query, f"{options} {KEY_COUNT}"), skipped)
    except CommandError:  # A phrase can pass its spacing on to a neighbor that allows none.
        return 0
    assert not seen_ceilings
    assert subject.search(search_words(query, f"{options} {count}"), skipped) == expected[: 1 + 2 * count], (
        query
    )
    scores, used = dict(zip(expected[1::2], map(float, expected[2::2]), strict=True)), len(seen_ceilings)
    assert [key for ceiling, key in seen_ceilings if ceiling < scores[key]] == [], query
    seen_ceilings.clear()
    return used


@pytest.mark.slow
@pytest.mark.parametrize("seed", soak_except(range(60), 0, 7))
def test_hits_are_those_of_scoring_every_match_before_during_and_after_an_upgrade(
    seed, monkeypatch, seen_ceilings
):
    rng, on, now_ms = random.Random(seed), "JSON" if seed % 3 == 1 else "HASH", START_MS
    monkeypatch.setattr(indexer, "STEP_VISITS", 900)
    monkeypatch.setattr(upkeep, "MAX_MOVED_RECORD_BYTES", 600)
    monkeypatch.setattr(key_sets, "ENTRIES_PER_PROBE", rng.choice([1, 16]))
    monkeypatch.setattr(key_sets, "MAX_KEPT_ENTRIES", rng.choice([0, 1 << 19]))
    monkeypatch.setattr(key_sets, "MIN_BISECTED_ENTRIES", 8)
    text = schema(on, [1, 3, 10, 200][seed % 4])
    reference, subject = (
        Shards(text, cluster_format=16),
        Shards(text, 1 + seed % 2, LIMITS, cluster_format=16),
    )
    moving_rounds = ceiling_count = 0
    for step in range(12):
        numbers = rng.sample(range(KEY_COUNT), 8 if step else KEY_COUNT)
        commands = [each for n in numbers for each in random_writes(rng, on, b"k%d" % n, now_ms)]
        for shards in (reference, subject):
            shards.write(commands, now_ms)
        for replica in subject.replicas:
            while step == 5 and replica.machine.is_indexing:
                replica.run()
            assert find_stale_state(replica.machine.context) is None
            replica.log.format = 17
            if step % 2:
                replica.flush()
                replica.sync()
                replica.crash()
        moving_rounds += subject.machine.is_indexing
        assert subject.info()[b"num_docs"] == reference.info()[b"num_docs"]
        ceiling_count += sum(compare(rng, reference, subject, seen_ceilings) for _ in range(8))
        now_ms += 10
    assert moving_rounds
    assert ceiling_count > 300


@pytest.mark.slow
def test_the_best_matches_of_words_cost_a_fraction_of_scoring_all(monkeypatch):
    spent, rng = [], random.Random(0)
    monkeypatch.setattr(Effort, "charge", lambda effort: spent.append(effort.spent))
    words = [*WORDS, *(f"w{n}" for n in range(30))]
    documents = [
        [
            b"HSET",
            b"%d" % n,
            b"t",
            b"%c" % b"xyz"[n % 3],
            b"body",
            " ".join(rng.choices(words, k=30)).encode(),
        ]
        for n in range(600)
    ]
    old, new = (Shards(schema("HASH", 1), cluster_format=number) for number in (16, 17))
    old.write(documents)
    new.write(documents)
    for query in ("lamps", "red|oak|tea", "red desk", "la*", "@t:{x|y}"):
        args = search_words(query, "WITHSCORES NOCONTENT LIMIT 0 3")
        assert old.search(args) == new.search(args)
        assert spent[-1] < spent[-2] / 3, query
