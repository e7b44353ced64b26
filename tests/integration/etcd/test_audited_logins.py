"""The audit log and ACL LOG record etcd's clients as they record Redis clients that run the same commands."""

import asyncio
import random
from collections import Counter
from contextlib import suppress
from types import SimpleNamespace

import pytest
import redis
from tests.support.etcd_calls import Failure, request_for
from tests.support.etcd_logins import DENIED, INVALID_TOKEN, OWN_LOGIN, Authority, log_in

from comity.etcd import access
from comity.node.clients.audit import MAX_DENIALS_PER_S, AuditTrail
from comity.node.commands.identify import IdentifyCommand
from comity.ops.deploy.fronts import RULES
from comity.store.errors import CommandError

pytestmark = pytest.mark.no_processes

CALLS = [
    ("Range", {"key": b"k"}, "REV.RANGE etcd:map k"),
    ("Put", {"key": b"k"}, "REV.PUT etcd:map k v"),
    ("DeleteRange", {"key": b"k"}, "REV.DELETE etcd:map k"),
    ("Compact", {"revision": 0}, "REV.COMPACT etcd:map 0"),
    ("LeaseGrant", {"TTL": 600}, "REV.GRANT etcd:map 600"),
    ("LeaseKeepAlive", {"ID": 1}, "REV.RENEW etcd:map 1"),
    ("LeaseRevoke", {"ID": 1}, "REV.REVOKE etcd:map 1"),
    ("LeaseTimeToLive", {"ID": 1}, "REV.LEASE etcd:map 1"),
    ("LeaseLeases", {}, "REV.LEASES etcd:map"),
]
USER_RULES = ["~etcd:map +@revmap", "%R~etcd:map +@revmap", "~etcd:* +@read", "~shop:* +@revmap"]
SELECTIONS = ["", "@write", "@read", "rev.put rev.leases", "@all=etcd:*", "@all=shop:*"]


@pytest.fixture
def audited(request, monkeypatch):
    """A closed site whose node keeps its audit lines in `lines`, and counts the words of COMITY.IDENTIFY."""
    found = SimpleNamespace(lines=[], asked=Counter(), is_earlier_release=False)
    start, identify = AuditTrail.__post_init__, IdentifyCommand._identify

    def enable(trail):
        trail.enabled = True
        start(trail)

    def count(command, connection, args):
        found.asked.update(args[3:4])
        if found.is_earlier_release and args[3:4] in ([b"CHECK"], [b"RUN"], [b"DENIED"], [b"LOGIN"]):
            raise CommandError(b"ERR syntax error")
        return identify(command, connection, args)

    monkeypatch.setattr(AuditTrail, "__post_init__", enable)
    monkeypatch.setattr(AuditTrail, "_add_line", lambda _, *line: found.lines.append(line))
    monkeypatch.setattr(IdentifyCommand, "_identify", count)
    site = found.site = request.getfixturevalue("site")
    site.run("ACL SETUSER admin on >admin ~* +@all")
    site.run(f"ACL SETUSER front on >own {' '.join(RULES)}")
    site.run("ACL SETUSER app on >secret %R~etcd:map +@revmap")
    site.run("AUTH admin admin")
    site.run("ACL SETUSER default off")
    return found


def take_records(audited, user=b"app"):
    """Return a user's audit lines without the port, and the entries of ACL LOG. Clear both."""
    entries = [each for each in audited.site.redis.acl_log() if each["username"] == user.decode()]
    audited.site.run("ACL LOG RESET")
    lines, audited.lines[:] = [each for each in audited.lines if each[1] == user], []
    return (
        [(kind, address.rpartition(":")[0], what, allowed) for kind, _, address, what, allowed in lines],
        [(each["reason"], each["object"], each["count"], each["client-info"]["user"]) for each in entries],
    )


def test_calls_leave_the_records_of_their_redis_commands(audited, monkeypatch):
    monkeypatch.setattr(access, "REMEMBER_S", 0.0)
    monkeypatch.setattr("comity.node.clients.audit.MAX_DENIALS_PER_S", 1000)
    site, chance, kinds = audited.site, random.Random(1), set()
    client = site.client(site.front(OWN_LOGIN))
    token = log_in(client, "app", "secret")
    with redis.Redis.from_url(site.store.url.replace("//", "//app:secret@"), protocol=2) as direct:
        direct.execute_command("REV.INFO", "etcd:map")
        for _ in range(80):
            site.run(f"ACL SETUSER app resetkeys -@all {chance.choice(USER_RULES)}")
            site.redis.config_set("comity-audit-commands", chance.choice(SELECTIONS))
            method, fields, command = chance.choice(CALLS)
            take_records(audited)
            with suppress(redis.ResponseError):
                direct.execute_command(*command.split())
            wanted = take_records(audited)
            client.call(method, token=token, **fields)
            assert take_records(audited) == wanted, command
            kinds |= {line[0] for line in wanted[0]}
    assert kinds == {"command", "denied"}


def test_transactions_and_watches_are_recorded(audited):
    site = audited.site
    site.run("ACL SETUSER app ~etcd:map")
    site.redis.config_set("comity-audit-commands", "@write rev.events")
    client = site.client(site.front(OWN_LOGIN))
    token = log_in(client, "app", "secret")
    client.call("Txn", token=token, success=[{"request_put": {"key": b"k"}}])
    request = request_for("Watch", {"create_request": {"key": b"k"}})
    watch = client.start("Watch", [request], [("token", token)])
    assert next(watch).created
    watch.cancel()
    recorded = {what for _, _, what, _ in take_records(audited)[0]}
    assert recorded == {"etcd", "rev.txn etcd:map", "rev.put etcd:map", "rev.events etcd:map"}


def test_failed_logins_and_certificates_are_recorded(audited, tmp_path):
    site, authority = audited.site, Authority(tmp_path)
    front = site.front(OWN_LOGIN, secrets=str(tmp_path))
    client = site.client(front, authority.tls("app"))
    token = log_in(client, "app", "secret")
    take_records(audited)
    client.call("Authenticate", name="app", password="wrong")
    for _ in range(2):
        assert client.call("Range", key=b"k").header.revision
    site.run("ACL SETUSER app resetpass >another")
    assert client.call("Range", key=b"k", token=token) == INVALID_TOKEN
    attempts = [("etcd", False), ("etcd certificate", True), ("etcd token", False)]
    assert take_records(audited) == (
        [("login", "127.0.0.1", *each) for each in attempts],
        [("auth", "AUTH", 2, "(none)")],
    )


def test_unselected_calls_ask_the_node_nothing_further(audited, monkeypatch):
    monkeypatch.setattr(access, "REMEMBER_S", 600.0)
    audited.site.redis.config_set("comity-audit-commands", "@write")
    client = audited.site.client(audited.site.front(OWN_LOGIN))
    token = log_in(client, "app", "secret")
    audited.asked.clear()
    for _ in range(20):
        assert client.call("Range", key=b"k", token=token).header.revision
    assert audited.asked == {b"CHECK": 1}


def test_flood_of_denials_is_counted_in_full_with_few_reports(audited):
    site = audited.site
    front = site.front(OWN_LOGIN)
    caller = access.Caller(token=log_in(site.client(front), "app", "secret"), address="192.0.2.1")

    async def flood():
        calls = [front.front.access.require_commands(caller, access.PUT) for _ in range(5000)]
        return await asyncio.gather(*calls, return_exceptions=True)

    take_records(audited)
    errors = asyncio.run_coroutine_threadsafe(flood(), front.loop).result(60)
    assert {Failure(each.code, each.message) for each in errors} == {DENIED}
    assert site.redis.acl_log()[0]["client-info"]["addr"] == "192.0.2.1:0"
    lines, entries = take_records(audited)
    assert (len(lines), entries) == (MAX_DENIALS_PER_S, [("key", "etcd:map", 5000, "app")])
    assert audited.asked[b"DENIED"] == 1


def test_front_checks_callers_at_a_node_of_the_earlier_release(audited):
    audited.is_earlier_release = True
    client = audited.site.client(audited.site.front(OWN_LOGIN))
    token = log_in(client, "app", "secret")
    assert client.call("Range", key=b"k", token=token).header.revision
    assert client.call("Put", key=b"k", token=token) == DENIED
