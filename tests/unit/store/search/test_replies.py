"""The replies to FT.SEARCH and FT.INFO have the shapes of Redis 8."""

import struct

from tests.support.replies import parse_reply
from tests.support.search_shards import Shards, search_words
from tests.support.state_machines import words

from comity.store.search import results
from comity.store.search.create_syntax import parse_definition
from comity.store.search.pages import Counts, Page, State
from comity.store.search.search_syntax import parse_search

VECTOR = "VECTOR HNSW 8 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2 m 4"


def test_search_in_both_protocols():
    shards = Shards(f"ON JSON SCHEMA $.v AS v {VECTOR}")
    shards.write([words('JSON.SET a $ {"v":[0.1],"x":null}')])
    query, params = "*=>[KNN 1 @v $q]", [b"PARAMS", b"2", b"q", struct.pack("<f", 0)]
    whole = [b"__v_score", b"0.0100000007078", b"$", b'{"v":[0.1],"x":null}']
    assert shards.search(search_words(query, "", *params)) == [1, b"a", whole]
    assert shards.search(search_words("*", "RETURN 1 $.x")) == [1, b"a", [b"$.x", None]]
    assert shards.search(search_words("*", "NOCONTENT")) == [1, b"a"]
    assert shards.search(search_words("*", "NOCONTENT"), protocol=3)[b"results"] == [
        {b"id": b"a", b"values": []}
    ]
    assert shards.search(search_words(query, "RETURN 4 $.x __v_score AS d", *params), protocol=3) == {
        b"attributes": [],
        b"format": b"STRING",
        b"results": [{b"id": b"a", b"extra_attributes": {b"d": whole[1], b"$.x": None}, b"values": []}],
        b"total_results": 1,
        b"warning": [],
    }


def test_null_in_resp3_is_not_confused_with_text():
    definition = Shards("SCHEMA n NUMERIC").definition
    page = Page(State.READY, 1, [b"k"], contents=[(1, b"$5\r\n$-1\r\n\r\n$-1\r\n")])
    reply = results.merge(definition, parse_search(definition, search_words("*")), [page], 3)
    assert b"%1\r\n$5\r\n$-1\r\n\r\n_\r\n" in reply


def test_deep_page_asks_only_for_content_near_it():
    definition = Shards("SCHEMA n NUMERIC").definition
    search = parse_search(definition, search_words("*", "LIMIT 900 10"))
    assert (results.first_window(search, 1), results.first_window(search, 2)) == (range(900, 910), range(0))
    pages = [Page(State.READY, 5000, [b"%05d" % (2 * n + odd) for n in range(910)]) for odd in (0, 1)]
    margin = results.WINDOW_MARGIN
    assert results.missing_windows(search, pages) == [range(450 - margin, 455 + margin)] * 2


def test_info_describes_every_option():
    schema = (
        "ON HASH PREFIX 2 a: b: STOPWORDS 1 the SCHEMA t AS title TEXT WEIGHT 2 NOSTEM SORTABLE UNF "
        f"g TAG SEPARATOR ; CASESENSITIVE INDEXEMPTY INDEXMISSING n NUMERIC SORTABLE NOINDEX v {VECTOR}"
    )
    shards = Shards(schema, 2)
    shards.write(
        [words("HSET a:1 t tea"), words("HSET a:2 n many"), words("HSET b:1 n 1"), words("HSET c n 1")]
    )
    flat = shards.info(protocol=2)
    info = dict(zip(flat[::2], flat[1::2], strict=True))
    assert info[b"index_definition"][:4] == [b"key_type", b"HASH", b"prefixes", [b"a:", b"b:"]]
    assert [
        " ".join(x.decode() if isinstance(x, bytes) else str(x) for x in each) for each in info[b"attributes"]
    ] == [
        "identifier t attribute title type TEXT WEIGHT 2 SORTABLE UNF NOSTEM",
        "identifier g attribute g type TAG SEPARATOR ; CASESENSITIVE INDEXEMPTY INDEXMISSING",
        "identifier n attribute n type NUMERIC SORTABLE NOINDEX",
        (
            "identifier v attribute v type VECTOR algorithm HNSW data_type FLOAT32 dim 1 distance_metric L2 "
            "M 4 ef_construction 200 ef_runtime 10"
        ),
    ]
    assert (info[b"num_docs"], info[b"hash_indexing_failures"], info[b"stopwords_list"]) == (2, 1, [b"the"])
    assert parse_definition(1, [b"FT.CREATE", b"idx", *info[b"create_arguments"]]) == shards.definition
    info = shards.info()
    assert info[b"attributes"][0][b"flags"] == [b"SORTABLE", b"UNF", b"NOSTEM"]
    assert info[b"Index Errors"][b"last indexing error key"] == b"a:2"
    assert shards.info([b"a:"])[b"Index Errors"] == {
        b"indexing failures": 0,
        b"last indexing error": b"N/A",
        b"last indexing error key": b"N/A",
        b"background indexing status": b"OK",
    }


def test_info_is_complete_only_when_every_shard_is():
    definition = Shards("SCHEMA n NUMERIC").definition

    def progress(*counts):
        info = parse_reply(results.info_reply(definition, counts, 3))
        assert b"stopwords_list" not in info
        return info[b"indexing"], info[b"percent_indexed"]

    assert progress(Counts(State.READY), Counts(State.READY)) == (0, 1)
    assert progress(Counts(State.READY), Counts(State.UNKNOWN)) == (1, 0.5)
    assert progress(Counts(State.READY), Counts(State.INDEXING, progress=0.99999)) == (1, 0.99)
