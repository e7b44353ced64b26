"""A chain's reads depend on no clock by default, and are safe beside a node whose default is a lease."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.settling import run_until_settled

from comity.formats.versions import FIRST, SUPPORTED, WITH_CONFIRMED_CHAIN_READS, Formats

pytestmark = pytest.mark.slow


def chain(options="", formats=SUPPORTED):
    cluster = started(formats=formats)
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


@pytest.mark.parametrize("is_finalized", [False, True])
def test_replica_honours_leases_until_the_upgrade_is_finalized(is_finalized):
    cluster = chain(formats=SUPPORTED if is_finalized else Formats(FIRST, WITH_CONFIRMED_CHAIN_READS - 1))
    core = cluster.hosts[1].router.by_name[b"c"].core
    assert core.leases.grant_duration_ns() == (0 if is_finalized else core.options.longest_lease_ns)
