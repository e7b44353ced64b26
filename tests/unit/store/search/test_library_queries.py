"""Queries of client libraries whose results depend on the parser and the tokenizer agreeing."""

import json
import re

import pytest
from tests.support.search_shards import Shards, search_words


def indexed(schema, documents):
    shards = Shards(f"ON JSON SCHEMA {schema}", 2)
    shards.write(
        [[b"JSON.SET", b"%d" % at, b"$", json.dumps(each).encode()] for at, each in enumerate(documents)]
    )
    return shards


def found(shards, query, *more):
    return list(map(int, shards.search(search_words(query, "NOCONTENT LIMIT 0 99", *more))[1:]))


@pytest.mark.parametrize("form", ["@prefix:%s", '@prefix:("%s")'])
def test_escaped_namespace_finds_only_itself(form):
    """LangGraph's store deletes what such a query finds, so words must not be stemmed or split."""
    names = [
        "users.u-1",
        "users.u-10",
        "users.u",
        "users.1-u",
        "u-1.users",
        "users.u 1",
        "users",
        "user",
        "a\\.b",
        "a.b",
    ]
    escaped = [re.sub(r"\W", r"\\\g<0>", name) for name in names]
    shards = indexed("$.prefix AS prefix TEXT", [{"prefix": each} for each in escaped])
    assert [found(shards, form % each) for each in escaped] == [[at] for at in range(len(names))]
    assert found(shards, rf"@prefix:{escaped[0]}*") == [0, 1]


def test_null_is_neither_missing_nor_found():
    schema = (
        "$.g AS g TAG INDEXMISSING $.v AS v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2 INDEXMISSING"
    )
    shards = indexed(schema, [{"g": None, "v": None}, {}, {"g": True, "v": [1]}])
    vector = b"PARAMS", b"2", b"v", bytes(4)
    assert found(shards, "ismissing(@g) | ismissing(@v)") == [1]
    assert found(shards, "@g:{True}") == found(shards, "*=>[KNN 3 @v $v]", *vector) == [2]
    assert found(shards, "*=>[KNN 0 @v $v]", *vector) == []
    assert shards.search(search_words("*", "RETURN 1 g")) == [
        3,
        b"0",
        [b"g", None],
        b"1",
        [],
        b"2",
        [b"g", b"1"],
    ]
