"""Messages between processes on a real etcd with a small quota."""

from contextlib import ExitStack, closing

import pytest
import redis
from aetcd import rpc
from tests.support.real_nodes import DisposableProcess
from tests.support.waiting import until

from comity.chaos.targets import etcd as targets
from comity.protocols.engine.contract import Rejected
from comity.server.external import connect
from comity.units import KIB, MIB

QUOTA_BYTES = 128 * MIB
"""Its last quarter must also hold the free pages of etcd's file, and the writes that it has yet to count."""


@pytest.fixture
def etcd():
    if missing := targets.Etcd.missing_dependency():
        pytest.skip(missing)
    with targets.Etcd(1) as etcd:
        (member,) = etcd.nodes
        member.kill()
        member.command += ["--quota-backend-bytes", str(QUOTA_BYTES)]
        member.start()
        etcd.wait_ready()
        yield etcd


def test_publishing_more_than_the_quota_leaves_set_working_and_resumes_after_a_compaction(etcd, tmp_path):
    with ExitStack() as stack:
        first, second = processes = [DisposableProcess(tmp_path, etcd.url) for _ in range(2)]
        for each in processes:
            stack.callback(each.client.close)
            stack.callback(each.kill)
            each.start()
        for each in processes:
            each.wait_for("ready node")
        listener = stack.enter_context(redis.Redis.from_url(second.url))
        subscriber = stack.enter_context(listener.pubsub(ignore_subscribe_messages=True))
        subscriber.subscribe("news")
        until("the subscriber", lambda: first.client.publish("news", "hello"))
        for _ in range(2 * QUOTA_BYTES // (256 * KIB)):
            first.client.publish("bulk", bytes(256 * KIB))
        assert first.client.set("key", bytes(500 * KIB))
        assert second.client.set("other", "value")
        first.wait_for(f"over 75% of the backend's quota of {QUOTA_BYTES} bytes")
        second.wait_for("Disconnected the subscribers")

        with closing(connect(etcd.url)) as driver:
            stub = driver.members[0].kv_stub
            assert stub.Range(rpc.RangeRequest(key=b"a", revision=1)), "comity must not compact"
            revision = stub.Range(rpc.RangeRequest(key=b"a")).header.revision
            stub.Compact(rpc.CompactionRequest(revision=revision, physical=True))

        def is_delivered():
            first.client.incr("count")  # etcd frees the pages with its next writes.
            first.client.publish("news", "resumed")
            return (subscriber.get_message(timeout=0.1) or {}).get("data") == b"resumed"

        until("a message", is_delivered, 30, retry_on=redis.ConnectionError)


@pytest.mark.soak
def test_user_without_the_root_role_learns_the_quota_and_the_size(etcd, monkeypatch):
    with closing(connect(etcd.url)) as driver:
        auth = rpc.AuthStub(driver.members[0].channel)
        for name in ("root", "app"):
            auth.UserAdd(rpc.AuthUserAddRequest(name=name, password="secret"))
        auth.UserGrantRole(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        auth.AuthEnable(rpc.AuthEnableRequest())
    url = etcd.url.replace("//", "//app:secret@")

    def deny():
        raise Rejected("permission denied")

    for parameter, quota_bytes in (("", QUOTA_BYTES), ("?quota-backend-bytes=5000000", 5_000_000)):
        with closing(connect(url + parameter, trusted=True)) as driver:
            by_status = driver.quota_use()
            monkeypatch.setattr(driver, "_status", deny)  # As etcd 3.6.0 does.
            for use in (by_status, driver.quota_use()):
                assert 0 < use.used_bytes < MIB
                assert use.quota_bytes == quota_bytes
    with closing(connect(f"{url}?quota-backend-bytes=-1", trusted=True)) as driver:
        assert driver.quota_use().quota_bytes == -1


@pytest.mark.parametrize("parameter", ["quota-backend-bytes=0", "quota-backend-bytes=2GB", "quota=1"])
def test_bad_quota_is_rejected(parameter):
    with pytest.raises(Rejected, match="only parameter is quota-backend-bytes"):
        connect(f"etcd://127.0.0.1:27690?{parameter}", trusted=True)
