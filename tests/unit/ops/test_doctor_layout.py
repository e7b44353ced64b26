"""`comity doctor` points out shards and replicas that only cost, and its remedies work."""

import re
import shlex
from copy import deepcopy

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.verdicts import reports_of

from comity.node.status.verdict import judge
from comity.ops.doctor.findings import WARNING
from comity.ops.doctor.layout import check_layout

pytestmark = pytest.mark.slow

GIB = 1 << 30


def change(cluster, words):
    """Send a KEYSPACE command, and return the reports once the cluster has finished the change."""
    assert Client(cluster)(f"KEYSPACE {words}") == OK
    for _ in range(100):
        cluster.run(200)
        reports = reports_of(cluster)
        catalogues = [each.status["catalogue"] for each in reports]
        if not any(each["changes"] or each["placing"] for each in catalogues):
            return reports
    pytest.fail(f"KEYSPACE {words} has not finished")


def follow(cluster, finding):
    """Run the command of a remedy."""
    name, *options = shlex.split(re.search(r"`comity keyspace alter (.*?)`", finding.remedy)[1])
    return change(cluster, " ".join(["ALTER", name, *(each.removeprefix("--") for each in options)]))


def advised_about(reports):
    return [each.text.split()[1] for each in check_layout(reports)]


def edited(reports, shard_bytes=None, **fields):
    """Return the reports with other fields in the last keyspace, or another size of every shard."""
    reports = deepcopy(reports)
    for view in (each.cluster for each in reports):
        view["keyspaces"][-1].update(fields)
        for row in view["nodes"] if shard_bytes else ():
            for group in row["sight"]["groups"] if "sight" in row else ():
                group["bytes"] = shard_bytes
    return reports


@pytest.fixture(scope="module")
def eight_shards():
    return change(started(), "CREATE orders SHARDS 8")


def test_many_shards_on_three_nodes_get_advice_until_it_is_followed():
    cluster = started()
    assert not advised_about(reports_of(cluster))
    reports = change(cluster, "ALTER default SHARDS 7")
    (finding,) = check_layout(reports)
    assert (finding.level, judge(reports).problems) == (WARNING, [])
    assert "default has 7 shards" in finding.text
    assert "default --shards 1`, or with `--shards 3` if you use cluster clients" in finding.remedy
    assert not advised_about(follow(cluster, finding))


@pytest.mark.parametrize(
    "fields",
    [
        {"shard_bytes": 50 * GIB},
        {"requested_shards": 6},
        {"state": "moving"},
        *({"replication": mode} for mode in ("engine", "byzantine", "gossip")),
    ],
    ids=str,
)
def test_shards_that_have_a_reason_get_no_advice(eight_shards, fields):
    assert advised_about(eight_shards) == ["orders"]
    assert not advised_about(edited(eight_shards, **fields))


def test_advice_keeps_the_shards_that_the_data_needs(eight_shards):
    (finding,) = check_layout(edited(eight_shards, shard_bytes=25 * GIB))
    assert "orders --shards 2`" in finding.remedy


def test_nothing_is_advised_without_the_view_of_the_cluster(eight_shards):
    assert not advised_about([each._replace(cluster=None, error="no permission") for each in eight_shards])


def test_six_nodes_get_advice_only_on_a_sixth_replica_that_serves_no_reads():
    cluster = started(6, zones="abcabc")
    reports = reports_of(cluster)
    (finding,) = check_layout(reports)
    assert (finding.level, finding.text.startswith("keyspace default has 6 replicas")) == (WARNING, True)
    for fields in ({"level": "session"}, {"replication": "chain"}, {"replication": "byzantine"}):
        assert not advised_about(edited(reports, **fields))
    assert not advised_about(follow(cluster, finding))

    reports = change(cluster, "ALTER default SHARDS 6 REPLICAS 3")
    assert not advised_about(reports)
    assert not advised_about(edited(reports, requested_shards=64))  # Balancing can move these replicas.

    (finding,) = check_layout(change(cluster, "CREATE orders REPLICAS 6"))
    assert "orders --replicas 5`" in finding.remedy
    assert not advised_about(follow(cluster, finding))
