"""Scores are those of RediSearch 2.10, and depend only on the live documents."""

import random

import pytest
from msgspec.structs import replace
from tests.support.search_shards import Shards, search_words
from tests.support.state_machines import words

from comity.store.errors import CommandError, LimitError
from comity.store.search.create_syntax import parse_definition
from comity.store.search.effort import Effort
from comity.store.search.ranking import statistics
from comity.store.search.search_syntax import parse_search

SCHEMA = "LANGUAGE english SCHEMA title TEXT WEIGHT 10 body TEXT t TAG n NUMERIC"
DOCUMENTS = [
    words("HSET a title red,lamps body lamp,for,wide,oak,desk t x n 1"),
    words("HSET b title desk body red,oak,top,with,green,lamp t x,y n 2"),
    words("HSET c body green,tea,green,label t z n 3"),
    words("HSET d t y n 4"),
]
RECORDED = [
    ("red lamp", "TFIDF", {"a": 1.5, "b": 0.05}),
    ("red lamp", "TFIDF.DOCNORM", {"a": 0.625, "b": 0.033333333}),
    ("red lamp", "BM25", {"a": 1.152722789, "b": 0.062111799}),
    ("red lamp", "BM25STD", {"a": 3.140665887, "b": 1.251368763}),
    ("red lamp", "DISMAX", {"a": 12.0, "b": 2.0}),
    ("red lamp", "DOCSCORE", {"a": 1.0, "b": 1.0}),
    ("*", "TFIDF", {"c": 0.5, "a": 0.1, "b": 0.1, "d": 0.0}),
    ("@t:{y}", "TFIDF", {"b": 0.1, "d": 0.0}),
    ("-tea", "TFIDF", {"a": 0.0, "b": 0.0, "d": 0.0}),
    ("@n:[2 4]", "TFIDF", {"c": 0.5, "b": 0.1, "d": 0.0}),
    ("@body:desk", "TFIDF", {"a": 0.1}),
    ("la*", "TFIDF", {"c": 1.0, "a": 0.1, "b": 0.1}),
    ("green ~tea", "TFIDF", {"c": 2.0, "b": 0.1}),
    ('"oak desk"', "TFIDF", {"a": 0.2}),
    ("red desk top", "TFIDF", {"b": 0.65}),
    ("@t:{x|y} oak", "TFIDF", {"b": 0.075, "a": 0.033333333}),
    ("(tea|oak)=>{$weight:3}", "TFIDF", {"c": 3.0, "a": 0.3, "b": 0.3}),
    ("*", "BM25STD", {"d": 1.375000009, "c": 1.206632658, "b": 0.902671754, "a": 0.748417718}),
    ("@t:{x} @n:[0 9]", "BM25STD", {"b": 0.625684381, "a": 0.518763631}),
    ("~@body:(lamps|tea)", "BM25STD", {"c": 1.452752876, "b": 0.625684381, "a": 0.518763631, "d": 0.0}),
    ("%lamb%", "BM25STD", {"b": 0.625684381, "a": 0.518763631}),
]
"""The replies of RediSearch 2.10.32 for those documents."""


def filled(schema=SCHEMA, count=1, documents=DOCUMENTS):
    shards = Shards(schema, count)
    shards.write(documents)
    return shards


def scores(shards, query, options="", skipped=()):
    reply = shards.search(search_words(query, f"WITHSCORES NOCONTENT {options}"), skipped)
    return [(key.decode(), float(score)) for key, score in zip(reply[1::2], reply[2::2], strict=True)]


@pytest.mark.parametrize("count", [1, 3])
def test_scores_and_order_are_those_of_redis(count):
    shards = filled(count=count)
    for query, scorer, expected in RECORDED:
        found = [(key, round(score, 9)) for key, score in scores(shards, query, f"SCORER {scorer}")]
        assert found == list(expected.items()), (query, scorer)


def random_document(rng, key):
    vocabulary = ["red", "lamp", "lamps", "label", "desk", "green", "oak", "tea"]
    title, body = (",".join(["the", *rng.choices(vocabulary, k=rng.randrange(3))]) for _ in range(2))
    return words(f"HSET {key} t {rng.choice('xyz')} n {rng.randrange(5)} title {title} body {body}")


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("seed", range(3))
def test_scores_ignore_shards_and_what_is_deleted_expired_or_migrated(seed):
    rng = random.Random(seed)
    live = [random_document(rng, f"k{n}") for n in range(20)]
    past = [random_document(rng, f"{kind}{n}") for kind in ("k", "del", "ttl", "moved") for n in range(5)]
    shards = filled(count=3, documents=past)
    shards.write([*live, words("HSET k0 n unsuitable"), *(words(f"DEL del{n}") for n in range(5))])
    due_ms = max(replica.log.now_ms for replica in shards.replicas) + 1000
    shards.write([words(f"PEXPIREAT {key} {due_ms}") for key in ("moved0", *(f"ttl{n}" for n in range(5)))])
    lost = ("k0", "k1", "k2", "ttl0", "moved1")
    shards.write([words(f"HPEXPIREAT {key} {due_ms} FIELDS 2 n title") for key in lost])
    shards.write([words(f"SET other{n} 1") for n in range(9)], due_ms + 1)
    fresh = filled(documents=[*live, *(words(f"HDEL {key} n title") for key in lost)])
    for query, scorer, _ in RECORDED:
        expected = scores(fresh, query, f"SCORER {scorer} LIMIT 0 20")
        assert scores(shards, query, f"SCORER {scorer} LIMIT 0 20", [b"moved"]) == expected
        for searched, start in ((shards, 1), (fresh, 17)):
            page = search_words(query, f"SCORER {scorer} NOCONTENT LIMIT {start} 2")
            assert searched.search(page, [b"moved"])[1:] == [key.encode() for key, _ in expected[start:][:2]]


@pytest.mark.slow
def test_a_page_of_all_documents_or_of_one_tag_does_not_score_every_match(monkeypatch):
    spent = []
    monkeypatch.setattr(Effort, "charge", lambda effort: spent.append(effort.spent))
    rng = random.Random(0)
    shards = filled(documents=[random_document(rng, n) for n in range(900)])
    for query in ("*", "@t:{x}"):
        assert scores(shards, query) == scores(shards, query, "LIMIT 0 900")[:10]
        assert spent[-2] < spent[-1] / 4


def test_a_long_list_of_tags_costs_in_proportion_to_its_length(monkeypatch):
    spent = []
    monkeypatch.setattr(Effort, "charge", lambda effort: spent.append(effort.spent))
    shards = filled(documents=[words(f"HSET k{n} t id{n} body oak") for n in range(200)])
    for count in (50, 200):
        tags = "|".join(f"id{n}" for n in range(count))
        assert {score for _, score in scores(shards, f"@t:{{{tags}}}")} == {7}
    assert spent[-1] < 5 * spent[-2]


def test_plain_analysis_ranks_only_on_request():
    shards = filled(SCHEMA.removeprefix("LANGUAGE english "))
    assert shards.search(search_words("desk", "NOCONTENT")) == [2, b"a", b"b"]
    for query, options in (("desk", "SCORER TFIDF"), ("desk ~none", ""), ("desk=>{$weight:2}", "")):
        assert shards.search(search_words(query, f"NOCONTENT {options}")) == [2, b"b", b"a"]


def test_score_field_replaces_the_default_and_is_not_returned():
    documents = [words("HSET a t x s none"), words("HSET b t x s 0.75"), words("HSET c t x")]
    shards = filled("SCORE 0.5 SCORE_FIELD s SCHEMA t TEXT", documents=documents)
    assert scores(shards, "x") == [("b", 0.75), ("a", 0.5), ("c", 0.5)]
    assert shards.search(search_words("x", "WITHSCORES LIMIT 0 1")) == [3, b"b", b"0.75", [b"t", b"x"]]


def test_index_of_format_10_rejects_ranking():
    old = replace(parse_definition(1, words("FT.CREATE idx SCHEMA t TEXT")), keeps_statistics=False)
    with pytest.raises(CommandError, match="create the index again"):
        parse_search(old, search_words("x", "WITHSCORES"))


def test_the_limit_on_scored_terms_applies_to_all_shards_together(monkeypatch):
    monkeypatch.setattr(statistics, "MAX_SCORED_TERMS", 8)
    shards = filled(count=3, documents=[words(f"HSET k{n} body word{n}") for n in range(9)])
    with pytest.raises(LimitError, match="SORTBY"):
        scores(shards, "wo*")
