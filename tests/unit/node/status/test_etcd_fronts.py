"""Status and the alerts name the etcd fronts that have failed, and no others."""

import random

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.verdicts import dashboard_verdict, reports_of

from comity.keyspaces.front_roster import REGISTER_INTERVAL_S, REGISTRATION_S, UNATTENDED, roster_key
from comity.keyspaces.stores import fronts_key
from comity.node.status.problems import PROBLEM, WARNING
from comity.node.status.verdict import DEGRADED, HEALTHY
from comity.observe.metrics import render
from comity.ops.doctor.cluster import check_verdict
from comity.ops.etcd_fronts import forget_fronts

LIVE, ROSTER = fronts_key("etcd").decode(), roster_key("etcd").decode()
URLS = [f"http://front{number}:2379" for number in range(3)]


class Site:
    """A cluster with a store, and fronts that send what `comity.etcd.members` does."""

    def __init__(self, nodes=1):
        self.client = Client(started(nodes))
        self.cluster, self.running = self.client.cluster, set()
        assert self.client("KEYSPACE CREATE etcd SPAREDFROM all") == OK
        assert self.client("REV.OPEN etcd:map cluster 0 NEW")[0] == 1

    def wait(self, seconds):
        for _ in range(seconds // REGISTER_INTERVAL_S):
            for url in sorted(self.running):
                self.client(f"HSETEX {LIVE} EX {REGISTRATION_S} FIELDS 1 {url} name")
                self.client(f"HSETEX {ROSTER} FIELDS 1 {url} name")
                self.client(f"HDEL {ROSTER} {UNATTENDED.decode()}")
            self.cluster.run(1000 * REGISTER_INTERVAL_S)

    def forget(self, *urls, wants_none=False):
        def call(*words):
            reply = self.client(list(words))
            if words[0] != "HGETALL":
                return reply
            texts = [each.decode() for each in reply]
            return dict(zip(texts[::2], texts[1::2], strict=True))

        forget_fronts(call, lambda url, _: url in urls, wants_none=wants_none)

    def problems(self):
        found = dashboard_verdict(self.cluster, 1).problems
        return {(each.name, each.subject): each.level for each in found if each.topic == "etcd"}

    def alerts(self):
        return set(self.cluster.hosts[1].metadata_group.catalogue.alerts)


def test_problems_and_alerts_follow_what_happens_to_the_fronts():
    site, chance = Site(), random.Random(1)
    expected, has_lease, is_unattended, seen = set(), False, False, set()
    for _ in range(25):
        url = chance.choice(URLS)
        match chance.choice(["start", "kill", "kill", "stop", "stop", "forget", "forget all", "lease"]):
            case "start":
                site.running.add(url)
            case "kill":
                site.running.discard(url)
            case "stop" | "forget" as step:
                if step == "stop":
                    site.running.discard(url)
                site.forget(url)
                expected.discard(url)
            case "forget all":
                site.forget(*URLS, wants_none=True)
                expected, is_unattended = set(), True
            case "lease":
                site.client("REV.REVOKE etcd:map 1" if has_lease else "REV.GRANT etcd:map 5 ID 1")
                has_lease = not has_lease
        site.wait(60)
        expected |= site.running
        is_unattended = is_unattended and not site.running
        wanted = {("etcd-front-down", f"front {each}"): PROBLEM for each in expected - site.running}
        if not site.running and (expected or (has_lease and not is_unattended)):
            wanted["etcd-store-unserved", "keyspace etcd"] = PROBLEM
        assert site.alerts() == {" ".join(each) for each in wanted}
        if not (wanted or site.running or is_unattended):
            wanted["etcd-store-idle", "cluster"] = WARNING
        assert site.problems() == wanted
        seen |= {name for name, _ in wanted}
    assert seen == {"etcd-front-down", "etcd-store-unserved", "etcd-store-idle"}


def test_every_node_lists_the_fronts_and_doctor_and_metrics_show_a_dead_one():
    site = Site(3)
    site.running = set(URLS[:2])
    site.wait(REGISTER_INTERVAL_S)
    assert dashboard_verdict(site.cluster, 1).state == HEALTHY
    site.running.remove(URLS[1])
    site.wait(REGISTRATION_S)
    for node in site.cluster.hosts:
        verdict = dashboard_verdict(site.cluster, node)
        assert verdict.state == DEGRADED
        assert verdict.areas["etcd fronts"] == f"{URLS[0]}, {URLS[1]} (down) for keyspace etcd"
    assert sum(URLS[1] in str(each) for each in check_verdict(reports_of(site.cluster))) == 1
    line = 'comity_etcd_fronts{keyspace="etcd",state="down"} 1.0'
    assert sum(line in render(host) for host in site.cluster.hosts.values()) == 1


@pytest.mark.parametrize(
    "closing",
    [f"COMITY.WRITES CLAIM {'a' * 32} primary", "COMITY.WRITES BLOCK", "CONFIG SET etcd:maxmemory 1"],
)
def test_fronts_are_not_missed_while_they_cannot_register(closing):
    site = Site()
    site.running = {URLS[0]}
    site.wait(REGISTER_INTERVAL_S)
    site.client(closing)
    site.wait(2 * REGISTRATION_S)
    assert site.problems() == {}


def test_map_of_a_redis_application_needs_no_front():
    client = Client(started(1))
    assert client("KEYSPACE CREATE own SPAREDFROM all") == OK
    client("REV.GRANT own:map 5")
    assert not any(each.topic == "etcd" for each in dashboard_verdict(client.cluster, 1).problems)
