"""The etcd driver on fake channels: several members, logins, foreign keys and broken watches."""

from functools import partial
from queue import Queue
from types import SimpleNamespace

import pytest
from tests.support.waiting import until

from comity.protocols.engine.contract import (
    ABSENT,
    ANY,
    ERASED,
    Commit,
    EngineError,
    Rejected,
    Row,
    Space,
    TooLarge,
    Unavailable,
)
from comity.server.external import connect

pytestmark = pytest.mark.slow

SPACE, FULL = Space("space", 9), "mvcc: database space exceeded"
PUT = Commit({}, [], [], [Row(b"k", b"v", ANY)])


class Stream(Queue):
    is_cancelled = False

    def __iter__(self):
        for response in iter(self.get, None):
            yield response
            self.task_done()

    def cancel(self):
        self.is_cancelled = True
        self.put(None)


class FakeEtcd:
    """Serves reads from `keys`, and applies no write. Each transaction takes one of `errors`, if any."""

    def __init__(self, grpc, rpc):
        self.grpc, self.rpc = grpc, rpc
        self.keys, self.comparisons_hold = {b"comity/space": b"%020d" % SPACE.epoch}, True
        self.errors, self.transactions, self.logins, self.streams = [], [], [], []

    def channel(self, address, *_, is_secure):
        def stub(method, **_):
            return partial(self.serve, method.rpartition("/")[2], address[0], is_secure)

        return SimpleNamespace(unary_unary=stub, stream_stream=stub)

    def serve(self, method, member, is_secure, request, timeout=None, metadata=()):
        if method == "Authenticate":
            self.logins.append((request.name, request.password))
            return SimpleNamespace(token=str(len(self.logins)))
        if method == "Watch":
            self.streams.append(Stream())
            return self.streams[-1]
        if method != "Txn":
            return self.range(request) if method == "Range" else None
        self.transactions.append(SimpleNamespace(member=member, is_secure=is_secure, **dict(metadata)))
        if self.errors:
            error, details = self.grpc.RpcError(), f"etcdserver: {self.errors.pop(0)}"
            error.details = lambda: details
            raise error
        branch = request.success if self.comparisons_hold else request.failure
        responses = [{"response_range": self.range(each.request_range)} for each in branch]
        return self.rpc.TxnResponse(succeeded=self.comparisons_hold, responses=responses)

    def range(self, request):
        end = request.range_end or request.key + b"\0"
        found = [
            {"key": key, "value": self.keys[key]} for key in sorted(self.keys) if request.key <= key < end
        ]
        return self.rpc.RangeResponse(kvs=found[:2], more=len(found) > 2)

    def notify(self, *keys, canceled=False):
        stream = self.streams[-1]
        stream.put(self.rpc.WatchResponse(canceled=canceled, events=[{"kv": {"key": key}} for key in keys]))
        until("the driver has read it", lambda: stream.is_cancelled or not stream.unfinished_tasks)


@pytest.fixture
def etcd(monkeypatch):
    fake = FakeEtcd(pytest.importorskip("grpc"), pytest.importorskip("aetcd.rpc"))
    monkeypatch.setattr("grpc.insecure_channel", partial(fake.channel, is_secure=False))
    monkeypatch.setattr("grpc.secure_channel", partial(fake.channel, is_secure=True))
    monkeypatch.setattr("grpc.ssl_channel_credentials", lambda *_: None)
    monkeypatch.setattr("comity.server.external.entry_points", lambda group: [])
    yield fake
    for stream in fake.streams:
        stream.cancel()


@pytest.fixture
def driver(etcd):
    return connect("etcd://a,b,c")


def outcome(call, *arguments):
    try:
        return call(*arguments)
    except EngineError as error:
        return type(error)


@pytest.mark.parametrize(
    ("errors", "expected", "members", "next_member"),
    [
        (["failed to connect to all addresses", "no leader"], [], "abc", "c"),
        (["too many requests"] * 4, Unavailable, "abca", "b"),
        (["request timed out"], EngineError, "a", "b"),
        (["no leader", "Socket closed"], EngineError, "ab", "c"),
        (["permission denied"], Rejected, "a", "a"),
        (["too many operations in txn request"], TooLarge, "a", "a"),
    ],
)
def test_write_is_sent_again_only_if_it_was_not_executed(
    etcd, driver, errors, expected, members, next_member
):
    etcd.errors += errors
    assert outcome(driver.commit, SPACE, PUT) == expected
    assert driver.commit(SPACE, PUT) == []
    assert [each.member for each in etcd.transactions] == [*members, next_member]
    assert not etcd.logins


@pytest.mark.parametrize(("url", "password"), [("etcds://app:p%40ss@a", "p@ss"), ("etcd://app@a", "other")])
def test_driver_logs_in_again_only_when_its_token_is_stale(etcd, monkeypatch, url, password):
    monkeypatch.setenv("ETCDCTL_PASSWORD", "other")
    driver, etcd.errors = connect(url, trusted=True), ["invalid auth token"]
    assert driver.commit(SPACE, PUT) == driver.commit(SPACE, PUT) == []
    assert etcd.logins == [("app", password)] * 2
    assert [each.token for each in etcd.transactions] == ["1", "2", "2"]
    assert {each.is_secure for each in etcd.transactions} == {url.startswith("etcds")}


@pytest.mark.parametrize("url", ["etcd://app:hunter2@a", "etcd://a:port", "etcdx://app:hunter2@a"])
def test_unusable_url_of_a_client_is_rejected_and_not_quoted(etcd, url):
    with pytest.raises(Rejected, match=r"must look like|no driver") as raised:
        connect(url)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("value", [b"", b"7", b"x" * 20])
def test_foreign_key_is_not_taken_for_a_fence(etcd, driver, value):
    etcd.keys |= {b"comity/other": value, b"comity/other/row": b"0" * 20, b"comity/\xff": b"0" * 20}
    assert driver.list_spaces() == {"space": 9}
    etcd.comparisons_hold = False
    with pytest.raises(Rejected, match="modified outside comity"):
        driver.read(Space("other", 9), [b"k"])


def test_failed_commit_is_no_success_even_if_its_conditions_hold_again(etcd, driver):
    etcd.comparisons_hold = False
    assert outcome(driver.commit, SPACE, PUT._replace(versions={b"k": ABSENT})) == Unavailable


@pytest.mark.parametrize("commit", [PUT, Commit({}, [], [(b"k", b"l")], [])])
@pytest.mark.parametrize(("error", "expected"), [("timed out", Unavailable), ("permission denied", Rejected)])
def test_failed_check_for_space_leaves_no_write_in_doubt(etcd, driver, commit, error, expected):
    etcd.errors += [FULL, error]
    with pytest.raises(EngineError, match="alarm disarm"):
        driver.commit(SPACE, PUT)
    assert outcome(driver.commit, SPACE, commit) == expected


def test_full_etcd_does_not_interrupt_an_erasure_of_several_batches(etcd, driver):
    etcd.errors += [FULL] * 2
    etcd.keys |= {b"comity/space/k%d" % number: b"" for number in range(3)}
    driver.fence(SPACE._replace(epoch=ERASED))
    assert not driver.erase(SPACE.name)


@pytest.mark.parametrize("cause", ["cancelled", "overflow", "fence", "failover"])
def test_watch_that_may_have_missed_changes_says_so_and_starts_again(etcd, driver, monkeypatch, cause):
    monkeypatch.setattr("comity.server.external.etcd.MAX_CHANGES", 2)
    assert [driver.changes(SPACE), driver.changes(SPACE)] == [None, None]
    etcd.notify(b"comity/space/k1")
    assert [driver.changes(SPACE), driver.changes(SPACE)] == [[b"k1"], []]
    if cause == "failover":
        etcd.errors.append("no leader")
        driver.commit(SPACE, PUT)
    else:
        etcd.notify(
            *{"cancelled": [], "overflow": [b"comity/space/k"] * 3, "fence": [b"comity/space"]}[cause]
        )
        etcd.notify(canceled=cause == "cancelled")
    until("a new watch starts", lambda: driver.changes(SPACE) is None and len(etcd.streams) == 2, 5)
    etcd.notify(b"comity/space/k2")
    assert driver.changes(SPACE) == [b"k2"]
