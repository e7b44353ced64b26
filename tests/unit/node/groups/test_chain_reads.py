"""A chain's reads depend on no clock by default, and are safe beside a node whose default is a lease."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.settling import run_until_settled

pytestmark = pytest.mark.slow


def chain(options=""):
    cluster = started()
    assert Client(cluster)(f"KEYSPACE CREATE c REPLICATION chain {options}") == OK
    run_until_settled(cluster)
    assert Client(cluster)("SET c:key v") == OK
    cluster.run(1000)
    return cluster


@pytest.mark.parametrize(("options", "replies"), [("", []), ("OPTION reads lease", [b"v"])])
def test_isolated_replica_answers_a_read_only_if_leases_were_chosen(options, replies):
    cluster = chain(options)
    cluster.cut |= {(1, 2), (2, 1), (1, 3), (3, 1)}
    assert Client(cluster).pipeline("GET c:key", within_ms=100) == replies
