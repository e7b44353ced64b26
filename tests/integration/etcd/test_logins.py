"""Clients of a front have exactly the rights that the cluster gives their user."""

import pytest
import redis
from tests.support.etcd_calls import Failure, request_for
from tests.support.etcd_logins import (
    DENIED,
    INVALID_TOKEN,
    NO_LOGIN,
    OWN_LOGIN,
    WRONG_LOGIN,
    Authority,
    log_in,
)
from tests.support.waiting import until

from comity.chaos.ports import free_ports
from comity.etcd import access, options, token_use
from comity.node.runtime.messages.backup import CLUSTER_ID_SETTING
from comity.ops.deploy.fronts import RULES
from comity.security import tokens
from comity.security.passwords import argon2_hash
from comity.server.errors import StartError

pytestmark = pytest.mark.no_processes

READS = {
    "Range": {"key": b"k"},
    "Txn": {"success": [{"request_range": {"key": b"k"}}]},
    "LeaseTimeToLive": {"ID": 1},
    "LeaseLeases": {},
    "Status": {},
    "Alarm": {},
}
WRITES = {
    "Put": {"key": b"k"},
    "DeleteRange": {"key": b"k"},
    "Txn": {"failure": [{"request_txn": {"success": [{"request_put": {"key": b"k"}}]}}]},
    "Compact": {"revision": 1},
    "LeaseGrant": {"ID": 1, "TTL": 600},
    "LeaseKeepAlive": {"ID": 1},
    "LeaseRevoke": {"ID": 1},
}


@pytest.fixture(autouse=True)
def remembers_nothing(monkeypatch):
    monkeypatch.setattr(access, "REMEMBER_S", 0.0)


@pytest.fixture
def closed(site):
    site.run("ACL SETUSER admin on >admin ~* +@all")
    site.run(f"ACL SETUSER front on >own {' '.join(RULES)}")
    site.run(f"ACL SETUSER app on {argon2_hash('secret')} ~etcd:* +@read +@write")
    site.run("AUTH admin admin")
    site.run("ACL SETUSER default off")
    return site


def answers(client, calls, token=""):
    found = {method: client.call(method, token=token, **fields) for method, fields in calls.items()}
    return {answer if isinstance(answer, Failure) else "served" for answer in found.values()}


def test_every_call_needs_its_permission_also_on_loopback(closed):
    closed.run("ACL SETUSER reader on >r %R~etcd:* +@all")
    closed.run("ACL SETUSER other on >o ~shop:* +@all")
    client = closed.client(front := closed.front(OWN_LOGIN))
    app, reader, other = (
        log_in(client, *each) for each in (("app", "secret"), ("reader", "r"), ("other", "o"))
    )
    assert {*front.front.service.unary} - {*READS, *WRITES} == {"Authenticate", "AuthStatus", "MemberList"}
    for calls in (READS, WRITES):
        assert answers(client, calls) == {NO_LOGIN}
        assert answers(client, calls, "nonsense") == answers(client, calls, app[:-2]) == {INVALID_TOKEN}
        assert answers(client, calls, other) == {DENIED}
        assert answers(client, calls, app) == {"served"}
    assert (answers(client, READS, reader), answers(client, WRITES, reader)) == ({"served"}, {DENIED})
    assert client.call("AuthStatus").enabled


def test_user_who_may_not_read_gets_no_previous_values(closed):
    closed.run("ACL SETUSER writer on >w ~etcd:* +@write")
    client = closed.client(closed.front(OWN_LOGIN))
    token, previous = log_in(client, "writer", "w"), {"key": b"k", "prev_kv": True}
    assert answers(client, {"Put": {"key": b"k"}}, token) == {"served"}
    assert answers(client, {"Put": previous, "DeleteRange": previous, "Txn": WRITES["Txn"]}, token) == {
        DENIED
    }


@pytest.mark.parametrize(
    "change", ["ACL DELUSER app", "ACL SETUSER app off", "ACL SETUSER app resetpass >another"]
)
def test_token_works_at_every_front_until_its_user_changes(closed, change):
    one, other = (closed.client(closed.front(OWN_LOGIN)) for _ in range(2))
    token = log_in(one, "app", "secret")
    assert answers(other, READS, token) == {"served"}
    closed.run(change)
    assert answers(one, READS, token) == answers(other, READS, token) == {INVALID_TOKEN}


def test_access_token_as_a_password_gets_no_successor(closed):
    token, number = closed.run("COMITY.TOKEN ISSUE app 600")
    client = closed.client(closed.front(OWN_LOGIN))
    given = log_in(client, "app", token.decode())
    assert answers(client, READS, given) == {"served"}
    closed.run(f"COMITY.TOKEN REVOKE {number.decode()}")
    assert answers(client, READS, given) == {INVALID_TOKEN}


def test_token_of_a_login_is_good_only_for_etcds_api(closed):
    client = closed.client(closed.front(OWN_LOGIN))
    token = log_in(client, "app", "secret")
    for name in ("app", "default"):
        with pytest.raises(redis.AuthenticationError):
            closed.redis.execute_command("AUTH", name, token)
    assert client.call("Authenticate", name="app", password=token) == WRONG_LOGIN


def test_aged_token_lasts_only_where_it_is_in_use_but_still_renews_leases(closed, monkeypatch):
    used, other = (closed.client(closed.front(OWN_LOGIN)) for _ in range(2))
    token = log_in(used, "app", "secret")
    assert answers(used, {"LeaseGrant": WRITES["LeaseGrant"]}, token) == {"served"}
    monkeypatch.setattr(tokens, "ETCD_IDLE_MS", -60_000)  # The nodes call every token aged.
    assert answers(used, READS, token) == {"served"}
    assert other.call("LeaseKeepAlive", token=token, ID=1).TTL == 600
    assert answers(other, READS, token) == {INVALID_TOKEN}

    request = request_for("Watch", {"create_request": {"key": b"k"}})
    watch = used.start("Watch", [request], [("token", token)])
    assert not next(watch).canceled
    monkeypatch.setattr(token_use, "ETCD_IDLE_MS", -1)  # It has lain idle, apart from its stream.
    assert answers(used, {"Put": WRITES["Put"]}, token) == {"served"}
    assert next(watch).events
    watch.cancel()
    until("the token ends", lambda: answers(used, READS, token) == {INVALID_TOKEN})
    assert next(used.start("Watch", [request], [("token", token)])).canceled

    lasting = closed.run("COMITY.TOKEN ISSUE app 600")[0].decode()  # Earlier releases gave logins these.
    assert answers(other, READS, lasting) == {"served"}


def test_wrong_passwords_lock_out_only_the_clients_address(closed):
    for _ in range(27):
        assert closed.run("COMITY.IDENTIFY 192.0.2.1 etcd:map PASSWORD front wrong") in (None, [])
    client = closed.client(closed.front(OWN_LOGIN))
    assert client.call("Authenticate", name="app", password="wrong") == WRONG_LOGIN
    assert client.call("Authenticate", name="nobody", password="wrong") == WRONG_LOGIN
    assert log_in(client, "front", "own")


def test_address_outside_the_allowed_networks_is_nobody(site):
    site.run("CONFIG SET comity-allow 192.0.2.0/24")
    assert site.run("COMITY.IDENTIFY 192.0.2.1 etcd:map")[0] == b"default"
    assert site.run("COMITY.IDENTIFY 198.51.100.1 etcd:map") is None


def test_open_front_closes_when_the_cluster_gets_a_password(site):
    site.run("ACL SETUSER front on >own ~* +@all")
    client = site.client(site.front(OWN_LOGIN))
    assert answers(client, READS) == {"served"}
    site.run("CONFIG SET requirepass secret")
    assert answers(client, READS) == {NO_LOGIN}


def test_front_with_a_wrong_login_does_not_start(closed):
    for login in ("", "front:mistake@", "app:secret@"):
        with pytest.raises(StartError, match="rejects the front's own user") as caught:
            closed.front(login)
        assert "mistake" not in str(caught.value)


def test_certificate_names_a_user_but_no_later_one_of_that_name(closed, tmp_path):
    authority = Authority(tmp_path)
    front = closed.front(OWN_LOGIN, secrets=str(tmp_path))
    client = closed.client(front, authority.tls("app"))
    assert answers(client, WRITES) == {"served"}
    assert answers(closed.client(front, authority.tls()), READS) == {NO_LOGIN}
    closed.run("ACL DELUSER app")
    closed.run("ACL SETUSER app on ~* +@all")
    assert answers(client, READS) == {DENIED}


def test_front_beyond_loopback_needs_a_login_even_for_an_open_cluster(site, tmp_path, monkeypatch):
    monkeypatch.setattr(options, "is_externally_reachable", lambda _: True)
    authority = Authority(tmp_path)
    with pytest.raises(StartError, match="has no TLS"):
        site.front(listen=f"127.0.0.1:{free_ports(1)[0]}")
    client = site.client(site.front(secrets=str(tmp_path)), authority.tls())
    assert answers(client, READS) == {NO_LOGIN}
    assert client.call("Authenticate", name="default", password="anything") == WRONG_LOGIN
    assert answers(site.client(site.front(insecure=True)), READS) == {"served"}


def test_slow_log_shows_no_password_or_token(closed):
    closed.run("CONFIG SET slowlog-log-slower-than 0")
    client = closed.client(closed.front(OWN_LOGIN))
    token = log_in(client, "app", "secret")
    assert answers(client, READS, token) == {"served"}
    logged = str(closed.redis.execute_command("SLOWLOG", "GET", "-1"))
    assert "REV.RANGE" in logged
    assert "secret" not in logged
    assert token not in logged


def test_deployed_front_creates_the_clusters_id_but_may_change_no_setting(closed):
    closed.front(OWN_LOGIN)
    with redis.Redis.from_url(closed.store.url.replace("//", f"//{OWN_LOGIN}"), protocol=2) as own:
        for words in ("CONFIG SET maxmemory 1gb", "CONFIG SET requirepass mine"):
            with pytest.raises(redis.exceptions.NoPermissionError):
                own.execute_command(*words.split())
        (created,) = closed.redis.config_get(CLUSTER_ID_SETTING).values()
        own.execute_command("COMITY.CLUSTERID", "a" * 32)
        assert own.execute_command("COMITY.CLUSTERID").decode() == created != ""


def test_cluster_gets_no_id_while_writes_are_blocked(site):
    site.run("COMITY.WRITES BLOCK")
    with pytest.raises(redis.ReadOnlyError):
        site.run(f"COMITY.CLUSTERID {'a' * 32}")
    assert site.redis.config_get(CLUSTER_ID_SETTING) == {CLUSTER_ID_SETTING: ""}


def test_only_a_user_of_the_map_learns_of_other_fronts(closed):
    closed.run("ACL SETUSER other on >o ~shop:* +@read")
    closed.front(OWN_LOGIN)
    client = closed.client(front := closed.front(OWN_LOGIN))

    def urls(token):
        members = client.call("MemberList", token=token, linearizable=True).members
        return [each.clientURLs[0] for each in members]

    token = log_in(client, "app", "secret")
    assert len(urls(token)) == 2
    closed.run("ACL DELUSER app")
    for each in ("", "nonsense", log_in(client, "other", "o"), token):
        assert urls(each) == [front.front.url]


def test_token_from_the_time_without_a_password_ends_with_the_first_one(site):
    site.run("ACL SETUSER front on >own ~* +@all")
    client = site.client(site.front(OWN_LOGIN))
    token = log_in(client, "default", "anything")
    assert answers(client, READS, token) == {"served"}
    site.run("CONFIG SET requirepass secret")
    assert answers(client, READS, token) == {INVALID_TOKEN}
