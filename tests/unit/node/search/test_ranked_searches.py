"""A node adds up the statistics of its shards before they score their matches."""

import pytest
from tests.support.searching import cluster_with_index, write_documents


@pytest.mark.slow
def test_scores_do_not_depend_on_the_shards():
    replies = []
    for setup in ((), ("KEYSPACE CREATE o SHARDS 4",)):
        _, client = cluster_with_index(*setup, create="FT.CREATE i PREFIX 1 o: SCHEMA n TEXT t TEXT")
        write_documents(client, range(21))
        replies.append(client("FT.SEARCH i t1|7 SCORER BM25STD WITHSCORES"))
    assert replies[0][:2] == [10, b"o:7"]
    assert replies[0] == replies[1]
