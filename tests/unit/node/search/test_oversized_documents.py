"""A document that is too large for an index's trees is found all the same, or the search fails."""

import json

import pytest
from tests.support.memory_client import OK, Client
from tests.support.searching import cluster_with_index

pytestmark = pytest.mark.slow
CREATE = "FT.CREATE i PREFIX 1 o: SCHEMA n NUMERIC SORTABLE t TAG body TEXT"
LIMITS = {
    "extraction.MAX_INDEXED_BYTES": 100,
    "extraction.MAX_FIELD_VALUES": 10,
    "extraction.MAX_DOCUMENT_STEMMED_BYTES": 6,
    "upkeep.MAX_DOCUMENT_TERMS": 10,
    "upkeep.MAX_DOCUMENT_KEY_BYTES": 50,
}
TAGS = ",".join(f"tag{number}" for number in range(30))
QUERIES = [
    "FT.SEARCH i * NOCONTENT",
    "FT.SEARCH i bike WITHSCORES",
    "FT.SEARCH i bike SCORER BM25STD WITHSCORES NOCONTENT",
    "FT.SEARCH i @t:{tag7} SORTBY n DESC",
    "FT.SEARCH i -@t:{tag7} NOCONTENT",
    "FT.SEARCH i * INKEYS 1 o:small NOCONTENT",
    "FT.SEARCH i * SORTBY t NOCONTENT",
    "FT.AGGREGATE i bike ADDSCORES LOAD 1 @n",
    "FT.AGGREGATE i * GROUPBY 0 REDUCE SUM 1 @n AS total",
]


def with_documents(*setup):
    cluster, client = cluster_with_index(*setup, nodes=1, create=CREATE)
    assert client(["HSET", "o:large", "n", 2, "t", TAGS, "body", "red bikes and a lamp"]) == 3
    assert client("HSET o:small n 1 t x body bike") == 3
    assert client(["HSET", "o:unsuitable", "n", "many", "t", TAGS]) == 2
    return cluster, client


def failures(client):
    info = client("FT.INFO i")
    return info[info.index(b"hash_indexing_failures") + 1]


@pytest.mark.soak_combinations
@pytest.mark.parametrize("limit", LIMITS)
@pytest.mark.parametrize("setup", [(), ("KEYSPACE CREATE o SHARDS 2",)])
def test_queries_give_what_they_would_without_the_limit_also_after_a_restart(limit, setup, monkeypatch):
    expected = with_documents(*setup)[1].pipeline(*QUERIES)
    assert [reply[0] for reply in expected[:5]] == [2, 2, 2, 1, 1]
    monkeypatch.setattr(f"comity.store.search.{limit}", LIMITS[limit])
    cluster, client = with_documents(*setup)
    assert (client.pipeline(*QUERIES), failures(client)) == (expected, 2)
    for replica in cluster.hosts[1].router.log_replicas():
        for index in replica.machine.context.search_indexes.values():
            index.oversized.__init__(is_complete=False)  # As when the index is read from the disk.
    assert client.pipeline(*QUERIES) == expected
    cluster.kill(1)
    cluster.start(1)
    cluster.elect()
    cluster.run(300)
    client = Client(cluster)
    assert client.pipeline(*QUERIES) == expected
    assert client.pipeline("FT.DROPINDEX i DD", "KEYS o:*") == [OK, [b"o:unsuitable"]]


def test_only_searches_that_could_miss_a_document_beyond_all_limits_fail(monkeypatch):
    for limit in ("MAX_FIELD_VALUES", "MAX_READ_VALUES"):
        monkeypatch.setattr(f"comity.store.search.extraction.{limit}", 10)
    _, client = with_documents()
    assert client("FT.SEARCH i @t:{x}").startswith("ERR this search could miss the document `o:large`")
    assert client("FT.SEARCH i lamp NOCONTENT SORTBY n") == [1, b"o:large"]
    assert client("HSET o:blue body blue") == 1
    assert client("FT.SEARCH i blue NOCONTENT WITHSCORES")[:2] == [1, b"o:blue"]
    assert failures(client) == 2
    assert client("HDEL o:large t") == 1
    assert client("FT.SEARCH i @t:{x} NOCONTENT") == [1, b"o:small"]


def test_restored_and_expiring_json_documents_are_found_while_they_exist(monkeypatch):
    monkeypatch.setattr("comity.store.search.extraction.MAX_FIELD_VALUES", 10)
    cluster, client = cluster_with_index(
        nodes=1, create="FT.CREATE i ON JSON PREFIX 1 o: SCHEMA $.t AS t TAG"
    )
    assert client(["JSON.SET", "other", "$", json.dumps({"t": TAGS.split(",")})]) == OK
    assert client(["RESTORE", "o:1", 500, client("DUMP other")]) == OK
    assert client("FT.SEARCH i @t:{tag29} NOCONTENT") == [1, b"o:1"]
    cluster.run(600)
    assert client("FT.SEARCH i @t:{tag29} NOCONTENT") == [0]
