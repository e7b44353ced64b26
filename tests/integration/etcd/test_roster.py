"""Real fronts keep the roster from which the nodes tell their health, and each store has its own ID."""

import asyncio
import threading

import pytest
from tests.support.cli_output import output_of
from tests.support.etcd_calls import Failure
from tests.support.etcd_front import front_on
from tests.support.waiting import until

from comity.etcd import members
from comity.etcd.link import id_of
from comity.keyspaces.front_roster import ID_SUFFIX, roster_key
from comity.node.runtime.messages.backup import CLUSTER_ID_SETTING
from comity.ops.deploy.fronts import RULES
from comity.ops.local.fronts import Fronts, front_name

pytestmark = pytest.mark.no_processes


@pytest.fixture
def hasty(monkeypatch):
    monkeypatch.setattr(members, "REGISTER_INTERVAL_S", 0.05)
    monkeypatch.setattr(members, "REGISTRATION_S", 1)


def status(site):
    return output_of("status", "--url", site.store.url)


def test_front_that_cannot_serve_is_down_until_it_can_and_one_that_stops_is_not_missed(site, hasty):
    site.run(f"ACL SETUSER front on >own {' '.join(RULES)}")
    with front_on(site.store.url.replace("//", "//front:own@")) as front:
        url = front.front.url
        until("it is listed", lambda: f"{url} for keyspace etcd" in status(site))
        site.run("ACL SETUSER front -comity.identify")
        until("it is down", lambda: f"front {url}: is down" in status(site))
        site.run("ACL SETUSER front +comity.identify")
        until("it is back", lambda: status(site).startswith("healthy"))
    assert (text := status(site)).startswith("healthy")
    assert "no front serves the etcd store in keyspace etcd" in text


def test_front_that_crashes_is_missed_until_it_is_forgotten(site, hasty, monkeypatch):
    async def crash(_):
        await asyncio.sleep(0)
        raise ZeroDivisionError

    crashed = threading.Event()
    monkeypatch.setattr(threading, "excepthook", lambda _: crashed.set())
    monkeypatch.setattr(members.Members, "run", crash)
    with front_on(site.store.url) as front:
        assert crashed.wait(60)
    site.run("REV.GRANT etcd:map 5")
    until("it is down", lambda: f"{front.front.url} (down)" in status(site))
    forget = "etcd", "--url", site.store.url, "--forget"
    assert "no such front" in output_of(*forget, "http://other:1", code=2)
    assert "holds no etcd store" in output_of(*forget, "all", "--keyspace", "other", code=2)
    output_of(*forget, front.front.url)
    assert (text := status(site)).startswith("degraded")
    assert "its leases do not end" in text
    assert "(down)" not in text
    output_of(*forget, "all")
    assert status(site).startswith("healthy: 1 of 1 node ready\n")


def test_up_without_fronts_forgets_only_those_of_its_earlier_run(site, tmp_path):
    site.front(name="other")
    site.redis.hset(roster_key("etcd"), "http://127.0.0.1:2379", front_name(1))
    (tmp_path / "etcd-1.log").touch()
    assert "(down)" in status(site)
    Fronts(tmp_path, print, restart=True).forget_earlier([f"127.0.0.1:{site.store.port}"], wants_none=True)
    assert status(site).startswith("healthy")
    assert b"other" in site.redis.hvals(roster_key("etcd"))


def test_each_store_has_its_own_id_and_one_of_the_earlier_release_keeps_the_clusters(site):
    def ids(keyspace):
        fronts = [site.front(keyspace=keyspace, waits=False) for _ in range(2)]
        for each in fronts:
            each.ready.result(60)
        return {site.client(each).call("Status").header.cluster_id for each in fronts}

    site.front()
    site.run("KEYSPACE CREATE second SPAREDFROM all")
    first, second = ids("etcd"), ids("second")
    assert first == {id_of(site.redis.config_get(CLUSTER_ID_SETTING)[CLUSTER_ID_SETTING].encode())}
    assert len(second | first) == 2
    assert ids("second") == second
    site.redis.hdel(roster_key("second"), ID_SUFFIX)
    assert ids("second") == first


def test_members_have_peer_urls(site):
    (member,) = site.client(front := site.front()).call("MemberList").members
    assert member.peerURLs == [front.front.url]


def test_running_front_waits_once_its_cluster_is_a_standby_and_opens_the_store_anew(site, hasty):
    client = site.client()
    seen = client.call("Put", key=b"k").header.revision
    site.run("REV.OPEN etcd:map of-the-primary 0")  # As in the copy that a follower brings.
    copied = site.run("REV.INFO etcd:map")[0]
    site.run(f"COMITY.WRITES CLAIM {'a' * 32} primary")
    until("the front waits", lambda: isinstance(client.call("Range", key=b"k"), Failure))
    site.run("COMITY.WRITES PROMOTE")
    until("it serves", lambda: not isinstance(client.call("Range", key=b"k"), Failure))
    assert client.call("Put", key=b"k").header.revision > copied + 1 > seen
