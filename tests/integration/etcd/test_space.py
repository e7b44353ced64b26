"""A store's quota, its alarm and its automatic compaction, and a renumbering under running fronts."""

import json
import urllib.error
import urllib.request

import grpc
import pytest
import redis
from tests.support.cli_output import run_cli
from tests.support.etcd_calls import Failure, request_for
from tests.support.waiting import until

from comity.etcd import space, upkeep
from comity.etcd.space_options import SpaceOptions
from comity.formats.etcd_stores import FIRST_LONG, MapInfo
from comity.keyspaces.front_roster import ID_SUFFIX, roster_key
from comity.node.dispatch.admission import Admission
from comity.node.storage.health import DISK_FULL
from comity.store.types.revisioned import versions

pytestmark = pytest.mark.no_processes

NO_SPACE = Failure(8, "etcdserver: mvcc: database space exceeded")
LIMIT_BYTES = 200_000


@pytest.fixture(autouse=True)
def _frequent_checks(monkeypatch):
    monkeypatch.setattr(upkeep, "INTERVAL_S", 0.1)
    monkeypatch.setattr(space, "PROBE_INTERVAL_S", 0)


def health(front, path="health"):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"http://{front.address}/{path}", timeout=30) as reply:
            return reply.status, reply.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)["reason"]


def alarms(client, **fields):
    return [each["alarm"] for each in client.ask("Alarm", fields).get("alarms", [])]


def info(site):
    return MapInfo(*site.run("REV.INFO etcd:map"))


@pytest.mark.parametrize("limit", ["quota", "maxmemory"])
def test_full_store_raises_the_alarm_until_it_has_room(site, monkeypatch, limit):
    monkeypatch.setattr(versions, "GRACE_MS", 300)
    monkeypatch.setattr(versions, "SHARED_GRACE_MS", 0)
    front = site.front(space=SpaceOptions(LIMIT_BYTES if limit == "quota" else None))
    client = site.client(front)
    if limit == "maxmemory":
        assert info(site).quota_bytes == 2 << 30
        site.run(f"CONFIG SET etcd:maxmemory {LIMIT_BYTES}")
    lease = client.call("LeaseGrant", TTL=60).ID
    assert (alarms(client), health(front)[0]) == ([], 200)
    until("a refusal", lambda: client.call("Put", key=b"k", value=bytes(50_000)) == NO_SPACE)

    assert client.call("LeaseGrant", TTL=60) == NO_SPACE
    assert (alarms(client), alarms(client, alarm="CORRUPT")) == (["NOSPACE"], [])
    assert "alarm:NOSPACE" in client.call("Status").errors[0]
    assert health(front) == health(front, "health?serializable=true") == (503, "ALARM NOSPACE")
    assert health(front, "health?exclude=NOSPACE")[0] == health(front, "readyz")[0] == 200
    assert client.call("Alarm", action="DEACTIVATE", alarm="NOSPACE").message == space.STILL_FULL
    assert not isinstance(client.call("LeaseRevoke", ID=lease), Failure)
    deleted = client.call("Txn", success=[{"request_delete_range": {"key": b"k"}}])

    client.call("Compact", revision=deleted.header.revision)
    if limit == "maxmemory":  # The map does not know this limit, so it waits for the end of the grace.
        until("room", lambda: not alarms(client))
    assert not isinstance(client.call("Alarm", action="DEACTIVATE", alarm="NOSPACE"), Failure)
    assert (alarms(client), health(front)[0], client.call("Status").errors) == ([], 200, [])
    assert not isinstance(client.call("Put", key=b"k"), Failure)


def test_full_disk_raises_the_alarm_and_still_allows_deletions(site, monkeypatch):
    client, problems = site.client(front := site.front()), {DISK_FULL: "No space left on device"}
    client.call("Put", key=b"k")
    refresh = Admission.refresh_rejections

    def refresh_on_this_disk(admission, group, *args, **more):
        admission.disk.problems = problems
        refresh(admission, group, *args, **more)

    monkeypatch.setattr(Admission, "refresh_rejections", refresh_on_this_disk)
    with pytest.raises(redis.ResponseError, match="MISCONF"):
        until("a refusal", lambda: not site.redis.config_set("etcd:maxmemory", "1gb"))
    until("the alarm", lambda: alarms(client) == ["NOSPACE"])
    assert health(front) == (503, "ALARM NOSPACE")
    site.redis.hdel(roster_key("etcd"), ID_SUFFIX)  # As in a store that only the last release has served.
    client = site.client(site.front())
    assert client.call("Txn", success=[{"request_delete_range": {"key": b"k"}}]).succeeded
    problems.clear()
    assert alarms(client) == []


def test_flags_last_until_a_front_sets_others(site):
    client = site.client(site.front(space=SpaceOptions(LIMIT_BYTES, (1, 0))))
    site.front()
    revision = [client.call("Put", key=b"k").header.revision for _ in range(3)][-1]
    until("a compaction", lambda: info(site).compacted == revision)
    assert info(site).quota_bytes == LIMIT_BYTES


def test_running_front_accepts_a_renumbering_and_cancels_its_watchers(site, capsys):
    client = site.client()
    site.run("REV.JUMP etcd:map LONG")
    seen = client.call("Put", key=b"k", value=b"v").header.revision

    def watch(start_revision):
        fields = {"create_request": {"key": b"k", "start_revision": start_revision}}
        stream = client.start("Watch", [request_for("Watch", fields)])
        assert next(stream).created
        return stream

    waiting, command = watch(seen + 1), ("renumber", "--url", site.store.url)
    code, _, message = run_cli(capsys, *command)
    assert (code, info(site).revision) == (1, seen)
    assert "fencing token" in message
    assert run_cli(capsys, *command, "--yes")[0] == 0
    with pytest.raises(grpc.RpcError, match="UNAVAILABLE"):
        next(waiting)

    revision = info(site).revision
    assert next(watch(seen + 1)).compact_revision == revision < FIRST_LONG
    (row,), following = client.call("Range", key=b"k").kvs, watch(0)
    assert (row.value, row.mod_revision < revision) == (b"v", True)
    assert client.call("Put", key=b"k").header.revision == revision + 1
    assert next(following).events[0].kv.mod_revision == revision + 1
    assert "already" in run_cli(capsys, *command)[1]
