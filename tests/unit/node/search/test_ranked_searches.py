"""A node adds up the statistics of its shards before they score their matches, and upgrades their indexes."""

import pytest
from tests.support.memory_client import Client
from tests.support.old_logs import restart_with_this_release, running_in
from tests.support.searching import cluster_with_index, write_documents
from tests.support.waiting import run_until

from comity.store.old_formats import WITH_POSTINGS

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
def test_raised_shards_that_get_no_writes_gain_postings(monkeypatch):
    def unmoved():
        replicas = [each for host in cluster.hosts.values() for each in host.router.log_replicas()]
        return {
            index.unmoved_from for each in replicas for index in each.machine.context.search_indexes.values()
        }

    setup = "KEYSPACE CREATE o SHARDS 2"
    with running_in(WITH_POSTINGS - 1, monkeypatch) as formats:
        cluster, _ = cluster_with_index(setup, create=CREATE, documents=300, formats=formats)
        assert unmoved() == {b""}
    restart_with_this_release(cluster)
    run_until(cluster.run, lambda: unmoved() == {None}, "the move of the words")
    _, new = cluster_with_index(setup, create=CREATE, documents=300)
    assert Client(cluster)(SEARCH) == new(SEARCH)
