"""A node adds up the statistics of its shards before they score their matches, and upgrades their indexes."""

import pytest
from tests.support.memory_client import Client
from tests.support.searching import cluster_with_index, write_documents
from tests.support.waiting import run_until

from comity.formats.versions import FIRST, SUPPORTED, WITH_POSTINGS, Formats

CREATE = "FT.CREATE i PREFIX 1 o: SCHEMA n TEXT t TEXT"
SEARCH = "FT.SEARCH i t1|7 SCORER BM25STD WITHSCORES"


@pytest.mark.slow
def test_scores_do_not_depend_on_the_shards():
    replies = []
    for setup in ((), ("KEYSPACE CREATE o SHARDS 4",)):
        _, client = cluster_with_index(*setup, create=CREATE)
        write_documents(client, range(21))
        replies.append(client(SEARCH))
    assert replies[0][:2] == [10, b"o:7"]
    assert replies[0] == replies[1]


@pytest.mark.slow
def test_shards_that_get_no_writes_gain_postings_after_the_finalization():
    before = Formats(FIRST, WITH_POSTINGS - 1)
    cluster, client = cluster_with_index(
        "KEYSPACE CREATE o SHARDS 2", create=CREATE, documents=300, formats=before
    )
    expected, cluster.formats = client(SEARCH), SUPPORTED
    for node in list(cluster.hosts):
        cluster.kill(node)
        cluster.start(node)
    cluster.elect()
    cluster.run(500)

    def unmoved():
        replicas = [each for host in cluster.hosts.values() for each in host.router.log_replicas()]
        return {
            index.unmoved_from for each in replicas for index in each.machine.context.search_indexes.values()
        }

    assert (Client(cluster)(SEARCH), unmoved()) == (expected, {b""})
    assert Client(cluster)("COMITY.FINALIZE") == SUPPORTED.newest
    run_until(cluster.run, lambda: unmoved() == {None}, "the move of the words")
    assert Client(cluster)(SEARCH) == expected
