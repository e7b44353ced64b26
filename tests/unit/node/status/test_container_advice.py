"""Nodes in containers never advise `comity deploy`, which manages only hosts."""

import msgspec
import pytest
from tests.support.memory_client import started
from tests.support.memory_cluster import Cluster
from tests.support.verdicts import reports_of

from comity.node.status.verdict import judge


class Contained(Cluster):
    def configured(self, config):
        return msgspec.structs.replace(config, in_container=True)


@pytest.mark.parametrize("kind", [Cluster, Contained])
def test_only_nodes_on_hosts_advise_the_installer(kind):
    cluster = started(3, kind)
    cluster.kill(3)
    cluster.run(6000)
    reports = reports_of(cluster)
    (away,) = [each.remedy for each in judge(reports).problems if each.name == "node-away"]
    for advice in (away, str(reports[0].cluster["remedies"])):
        assert "rebuild" in advice
        assert ("comity deploy" in advice) == (kind is Cluster)
