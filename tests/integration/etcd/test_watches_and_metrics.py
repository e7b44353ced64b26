"""Watches on a real map, and the pages of a front."""

import base64
import http.client
import threading

import pytest
from aetcd.rpc import rpc_pb2 as pb
from prometheus_client.parser import text_string_to_metric_families
from tests.support.etcd_calls import Json

from comity.etcd import access, errors

pytestmark = pytest.mark.no_processes


def watch(client, metadata=(), **fields):
    responses = client.start("Watch", [pb.WatchRequest(create_request=fields)], metadata)
    assert next(responses).created
    return responses


def get(front, path, authorization=""):
    connection = http.client.HTTPConnection(front.address, timeout=30)
    try:
        connection.request("GET", path, headers={"Authorization": authorization} if authorization else {})
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def basic(login):
    return "Basic " + base64.b64encode(login.encode()).decode()


def test_revoked_lease_arrives_as_one_response_with_previous_values(site):
    client, names = site.client(), [b"k%04d" % number for number in range(2500)]
    site.run("REV.GRANT etcd:map 600 ID 7")
    with site.redis.pipeline(transaction=False) as pipeline:
        for name in names:
            pipeline.execute_command("REV.PUT", "etcd:map", name, name, "LEASE", 7)
        pipeline.execute()
    where = {"key": b"k", "range_end": b"l", "prev_kv": True}
    current = watch(client, **where)
    revision = client.call("LeaseRevoke", ID=7).header.revision
    for responses in (current, watch(client, start_revision=revision, **where)):
        events = next(responses).events
        assert [(each.type, each.kv.mod_revision, each.prev_kv.value) for each in events] == [
            (1, revision, name) for name in names
        ]


def test_compaction_while_a_front_stalls_cancels_only_a_later_watcher(site):
    client = site.client(front := site.front())
    first = client.call("Put", key=b"k", value=b"0").header.revision
    current, may_run = watch(client, key=b"k", prev_kv=True), threading.Event()
    front.loop.call_soon_threadsafe(may_run.wait)
    try:
        revisions = [site.run(f"REV.PUT etcd:map k {value}")[0] for value in (1, 2, 3)]
        site.run(f"REV.COMPACT etcd:map {revisions[-1]}")
        site.run("REV.TICK etcd:map")
    finally:
        may_run.set()
    previous = []
    while len(previous) < 3:
        response = next(current)
        assert not response.canceled
        previous += [each.prev_kv.value for each in response.events]
    assert previous == [b"0", b"1", b"2"]
    assert next(watch(client, key=b"k", start_revision=first + 1)).compact_revision == revisions[-1]


@pytest.mark.parametrize("loss", ["REV.JUMP etcd:map", "REV.LOAD etcd:map BEGIN; REV.LOAD etcd:map END 0 0"])
def test_watchers_from_before_a_jump_are_cancelled_as_compacted(site, loss):
    client = site.client(front := site.front())
    seen = client.call("Put", key=b"k").header.revision
    current = watch(client, key=b"k")
    for command in loss.split(";"):
        site.run(command)
    cancelled = next(current)
    assert (cancelled.canceled, cancelled.compact_revision > seen + 1) == (True, True)
    late = Json(front.address).follow("Watch", {"create_request": {"key": b"k", "start_revision": seen + 1}})
    assert next(late)["created"]
    assert int(next(late)["compact_revision"]) == cancelled.compact_revision
    late.close()


def test_watch_ends_without_a_further_event_when_its_user_loses_the_key(site, monkeypatch):
    monkeypatch.setattr(access, "REMEMBER_S", 0.0)
    site.run("ACL SETUSER app on >secret ~etcd:* +@read")
    client = site.client()
    responses = watch(
        client, [("token", client.call("Authenticate", name="app", password="secret").token)], key=b"k"
    )
    client.call("Put", key=b"k", value=b"public")
    assert next(responses).events[0].kv.value == b"public"
    site.run("ACL SETUSER app resetkeys")
    client.call("Put", key=b"k", value=b"private")
    with pytest.raises(Exception, match="permission denied"):
        next(responses)


def test_metrics_count_calls_watchers_and_leases_and_name_no_key(site):
    client = site.client(front := site.front())
    responses = watch(client, key=b"private-name")
    client.call("LeaseGrant", TTL=600)
    client.call("Put", key=b"private-name", value=b"v")
    client.call("Put", key=b"private-name", lease=5)
    status, text = get(front, "/metrics")
    samples = {
        (each.name.removeprefix("comity_etcd_"), *each.labels.values()): each.value
        for family in text_string_to_metric_families(text)
        for each in family.samples
    }
    assert (status, "private-name" in text) == (200, False)
    assert (samples["calls_total", "OK", "Put"], samples["calls_total", "NOT_FOUND", "Put"]) == (1, 1)
    assert samples["call_duration_seconds_count", "Put"] == 2
    assert [samples[name,] for name in ("ready", "revision", "keys", "leases", "watchers")] == [1, 2, 1, 1, 1]
    responses.cancel()


def test_metrics_need_a_user_with_info_and_probes_need_none(site, monkeypatch):
    site.run("ACL SETUSER front on >own ~* +@all")
    site.run("ACL SETUSER monitor on >m +info")
    site.run("ACL SETUSER app on >a ~* +@read")
    site.run("ACL SETUSER default >d")
    front = site.front("front:own@")
    expected = {basic("monitor:m"): 200, "Bearer d": 200, basic("app:a"): 403, "": 401, "Basic ?": 401}
    expected[basic("monitor:wrong")] = 401
    assert {login: get(front, "/metrics", login)[0] for login in expected} == expected
    probes = ("/livez", "/health?serializable=true", "/readyz", "/health")
    assert [get(front, path)[0] for path in probes] == [200, 200, 200, 200]

    def fail(*_):
        raise errors.no_leader()

    for lane in (front.front.link.reads, front.front.link.others, front.front.link.logins):
        monkeypatch.setattr(lane, "submit", fail)
    assert [get(front, path)[0] for path in probes] == [200, 200, 503, 503]
    assert "comity_etcd_ready 0.0" in get(front, "/metrics", basic("monitor:m"))[1]
    assert get(front, "/metrics", basic("app:a"))[0] == 503
    monkeypatch.undo()
