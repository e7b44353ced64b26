"""The verdict and `comity user` name a node that has missed a revocation, and a TLS cluster that is open."""

import json
from contextlib import nullcontext

import msgspec
import pytest
from tests.support.acl_cluster import AclCluster
from tests.support.replies import parse_reply

from comity.cli import user, user_changes
from comity.node.status.survey import Report
from comity.node.status.verdict import judge
from comity.security.users import User, apply_rules, keeps_access


class WatchedCluster(AclCluster):
    """A cluster with TLS and alerts."""

    def configured(self, config):
        return msgspec.structs.replace(config, has_tls=True, alerts=True)

    def reply(self, node, *words):
        return parse_reply(self.call(node, words, within_ms=9000))

    def isolate(self, lost):
        self.cut |= {pair for node in (1, 2, 3) if node != lost for pair in ((lost, node), (node, lost))}
        self.run(2000)

    def subjects(self, name, nodes=(1, 2)):
        """Return the subjects of the verdict's problems of one kind."""
        reports = [Report(n, json.loads(self.reply(n, "COMITY.STATUS"))) for n in nodes]
        return [each.subject for each in judge([*reports, Report(3)][:3]).problems if each.name == name]


@pytest.mark.parametrize(
    ("rules", "keeps"),
    [
        ("+set ~other:* &news >second (~* +ping)", True),
        ("nopass allkeys +@all", True),
        *(
            (rules, False)
            for rules in ("off", "<first", "-get", "resetkeys %R~app:*", "resetchannels", "db=1")
        ),
    ],
)
def test_change_that_only_adds_access_is_no_revocation(rules, keeps):
    before = apply_rules(User(), b"on >first ~app:* &app +get".split())
    assert keeps_access(before, apply_rules(before, rules.encode().split())) == keeps


@pytest.mark.slow
def test_node_that_missed_a_deletion_is_named_until_it_has_caught_up(monkeypatch, capsys):
    cluster = WatchedCluster()
    cluster.run_ok(1, "ACL", "SETUSER", "early", "on")
    cluster.isolate(3)
    cluster.run_ok(1, "ACL", "DELUSER", "early")
    assert cluster.subjects("users-outdated") == []  # Without a lease, the node serves nothing.
    cluster.cut.clear()
    cluster.run(2000)
    cluster.run_ok(1, "KEYSPACE", "CREATE", "app", "REPLICATION", "gossip")
    cluster.run(1000)
    cluster.isolate(3)
    cluster.run_ok(1, "ACL", "SETUSER", "late", "on")
    assert cluster.subjects("users-outdated") == []

    monkeypatch.setattr(user_changes, "one_node", lambda _: nullcontext(lambda *w: cluster.reply(2, *w)))
    user.remove("app")
    assert "warning: node 3 has missed" in capsys.readouterr().err
    assert cluster.ask(3, cluster.login(3), "SET", "app:1", "v") == b"+OK\r\n"
    for node in (1, 2):
        cluster.kill(node)
        cluster.start(node)
    cluster.run(3000)
    cluster.run_ok(1, "CONFIG", "SET", "comity-alerts-off", "users-outdated")
    cluster.run(45_000)
    assert cluster.subjects("users-outdated") == ["node 3"]
    for silenced in (True, False):
        active = [each["name"] for each in json.loads(cluster.reply(1, "COMITY.CLUSTER"))["alerts"]]
        assert ("users-outdated node 3" in active) != silenced
        cluster.run_ok(1, "CONFIG", "SET", "comity-alerts-off", "")

    cluster.cut.clear()
    cluster.run(3000)
    assert cluster.subjects("users-outdated") == []
    cluster.run(6000)
    assert cluster.ask(3, cluster.connect(3), "AUTH", "app", "apppw").startswith(b"-WRONGPASS")
    assert "users-outdated node 3" not in cluster.hosts[1].alerts.metadata.catalogue.alerts

    assert "open-access cluster" in cluster.hosts[1].alerts.metadata.catalogue.alerts
    assert cluster.subjects("open-access") == ["cluster"]
    cluster.run_ok(1, "ACL", "SETUSER", "admin", "on", ">secret", "+@all")
    cluster.run_ok(1, "ACL", "SETUSER", "default", "reset", "on", "nopass", "+comity.status")
    assert cluster.subjects("open-access") == []
