"""The status of the last release decodes, and loses no field on the way."""

import json

import msgspec
import pytest
from tests.releases import statuses
from tests.releases.old_sources import LAST
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_client import Client, started
from tests.support.memory_cluster import Cluster
from tests.support.shared_processes import SharedProcesses

from comity.keyspaces.catalogue import Catalogue
from comity.node.runtime.messages.core import sample_in
from comity.node.status.survey import Report
from comity.node.status.verdict import judge
from comity.observe.cluster_view import ClusterView, decode_cluster
from comity.observe.group_status import GroupStatus, Membership
from comity.observe.status import Status, decode_status
from comity.ops.follow.standby import Standby

CONDITIONAL = {
    "master_key",
    "python",
    "standby_shortfall",
    "upgrade",
    "other_processes",
    "standby_source",
    "standby_as_of_ms",
    "standby_lag_ms",
}


def check(replies):
    """`msgspec.convert` raises where the decoder would leave a field out."""
    for label, text in replies.items():
        reply = json.loads(text)
        if label.endswith("STATUS"):
            decoded = decode_status(text)
            assert decoded == msgspec.convert(reply, Status, strict=False)
            view = replies.get(label.replace("STATUS", "CLUSTER"))
            assert judge([Report(decoded.node, reply, view and json.loads(view))]).headline
        else:
            decoded = decode_cluster(text)
            assert decoded == msgspec.convert(reply, ClusterView, strict=False)
            assert [sample_in(each.sight) for each in decoded.nodes if each.sight]
        for field in msgspec.structs.fields(decoded):
            assert (getattr(decoded, field.name) is None) == (field.name not in reply), (label, field.name)


def test_status_of_the_last_release_decodes_whole():
    samples = statuses.load()
    assert samples.get(LAST), f"run python tests/releases/statuses.py {LAST}"
    check(samples[LAST])


@pytest.fixture(scope="module")
def replies():
    return statuses.replies_of(Cluster())


def test_present_node_reports_every_field_in_the_order_of_the_last_release(replies):
    released = statuses.load()[LAST]
    check(replies)
    for label, text in replies.items():
        names, old = list(json.loads(text)), list(json.loads(released[label]))
        assert [name for name in names if name in old] == old
        declared = (Status if label.endswith("STATUS") else ClusterView).__struct_fields__
        assert set(names) == set(declared) - CONDITIONAL


def test_every_declared_field_of_a_group_is_one_that_a_protocol_reports(replies):
    """Protocols do not build a `GroupStatus`, so mypy cannot tell that one of its names is wrong."""
    answers = [json.loads(text) for label, text in replies.items() if label.endswith("STATUS")]
    groups = [group for each in answers for group in each["groups"].values()]
    groups.append(ByzantineCluster().hosts[1].status()["groups"]["vault"])
    assert {name for group in groups for name in group} >= set(GroupStatus.__struct_fields__)
    kinds = {kind for group in groups for kind in group.get("members", ())}
    assert kinds == set(Membership.__struct_fields__)


def checked_status(host):
    status, view = host.status(), host.cluster_status.to_json(0)
    check({"COMITY.STATUS": json.dumps(status), "COMITY.CLUSTER": json.dumps(view)})
    return decode_status(status)


def test_status_of_a_byzantine_replica_decodes_whole():
    cluster = ByzantineCluster()
    cluster.run(1000)
    assert checked_status(cluster.hosts[1]).groups["vault"].membership.voters == [1, 2, 3, 4]


def test_status_of_a_disposable_process_decodes_whole():
    world = SharedProcesses()
    first, _ = world.start(2)
    world.wait(lambda: first.host.status()["other_processes"])
    assert len(checked_status(first.host).other_processes) == 1


def test_status_of_a_standby_decodes_whole():
    cluster = started(1)
    client = Client(cluster, cluster.elect())
    standby = Standby(lambda *words: client(words), "east", False, lambda: cluster.now_ns / 1e9)
    client.pipeline(standby.handshake)
    standby.claim(Catalogue())
    assert checked_status(cluster.hosts[1]).standby_source == "east"
