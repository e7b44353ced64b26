"""The etcd driver against the rules of other releases, which a proxy adds to the installed etcd.

The proxy follows etcd's source: `authMaintenanceServer.Status` in 3.6.11, and `costTxn` in 3.6.14.
"""

import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import grpc
import pytest
from aetcd import rpc

from comity.protocols.engine.contract import ANY, Commit, Fenced, Full, Range, Rejected, Row, Space
from comity.server.external.etcd import DatabaseFull, Etcd


def has_put(transaction: Any) -> bool:
    return any(
        each.HasField("request_put") or (each.HasField("request_txn") and has_put(each.request_txn))
        for each in (*transaction.success, *transaction.failure)
    )


class StrictEtcd(grpc.GenericRpcHandler):
    """Denies Status, and while `full` rejects each transaction that has a put at any depth. While
    `above_quota` it rejects all transactions, as etcd does before 3.4.20 and 3.5.7.
    """

    def __init__(self, channel: grpc.Channel) -> None:
        self.channel, self.full, self.above_quota = channel, False, False
        self.next_errors: list[str] = []

    def service(self, details: Any) -> Any:
        def forward(request: bytes, context: Any) -> Any:
            name = details.method.rpartition("/")[2]
            if self.next_errors:
                context.abort(grpc.StatusCode.UNAVAILABLE, f"etcdserver: {self.next_errors.pop()}")
            if name == "Status":
                context.abort(grpc.StatusCode.PERMISSION_DENIED, "etcdserver: permission denied")
            if name == "Txn" and (
                self.above_quota or (self.full and has_put(rpc.TxnRequest.FromString(request)))
            ):
                context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")
            return self.channel.unary_unary(details.method)(request)

        return grpc.unary_unary_rpc_method_handler(forward)


@pytest.fixture
def strict(urls: dict[str, str]) -> Iterator[tuple[StrictEtcd, Etcd, Space]]:
    """Yield the proxy, a driver that is connected to it, and a namespace with one row."""
    address = urls["etcd"].removeprefix("etcd://")
    with (
        grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)]) as channel,
        ThreadPoolExecutor(2) as pool,
    ):
        proxy, space = StrictEtcd(channel), Space(secrets.token_hex(10), 9)
        server = grpc.server(pool, [proxy])
        port = server.add_insecure_port("[::1]:0")
        server.start()
        with closing(Etcd(f"etcd://[::1]:{port}")) as driver:
            driver.fence(space)
            driver.write(space, [Row(b"k1", b"v", ANY)])
            yield proxy, driver, space
        server.stop(None).wait()


def test_inspection_needs_no_root_role(strict: tuple[StrictEtcd, Etcd, Space]) -> None:
    findings = strict[1].inspect()
    assert findings.settings == {"voting members": "1"}
    assert "root role" in findings.remarks[0]


def test_full_etcd_delays_a_higher_fence_and_says_what_to_do(strict: tuple[StrictEtcd, Etcd, Space]) -> None:
    proxy, driver, space = strict
    proxy.full = True
    driver.fence(space)
    with pytest.raises(DatabaseFull, match="alarm disarm"):
        driver.fence(space._replace(epoch=10))
    assert driver.read(space, [b"k1"])[0].value == b"v"
    proxy.full = False
    driver.fence(space._replace(epoch=10))
    with pytest.raises(Fenced):
        driver.read(space, [b"k1"])


def test_full_etcd_lets_a_namespace_be_erased(strict: tuple[StrictEtcd, Etcd, Space]) -> None:
    proxy, driver, space = strict
    proxy.full = True
    assert not driver.retire(space._replace(epoch=space.epoch - 1))
    assert driver.retire(space)
    with pytest.raises(Rejected):
        driver.read(space, [b"k1"])
    with pytest.raises(DatabaseFull):  # The rows are gone, but the final fence is not stored yet.
        driver.erase(space.name)
    prefix = f"comity/{space.name}".encode()
    assert not rpc.KVStub(proxy.channel).Range(rpc.RangeRequest(key=prefix, range_end=prefix + b"0")).count
    proxy.full = False
    with pytest.raises(Rejected):
        driver.write(space, [Row(b"k1", b"late", ANY)])
    assert driver.erase(space.name)
    driver.fence(space)
    with pytest.raises(Fenced):
        driver.read(space, [b"k1"])


def test_etcd_that_refuses_all_transactions_still_serves_reads(
    strict: tuple[StrictEtcd, Etcd, Space],
) -> None:
    proxy, driver, space = strict
    (row,), proxy.above_quota = driver.read(space, [b"k1"]), True
    assert driver.snapshot(space, [b"k1", b"k2"], [Range(b"k", b"l")]) == [row, row]
    assert driver.scan(space, b"k", b"l", 5) == [row]
    assert driver.commit(space, Commit({b"k1": row.version, b"k2": 1}, [], [], [])) == [b"k2"]
    with pytest.raises(Fenced):
        driver.read(space._replace(epoch=8), [b"k1"])
    for value in (b"v", None):
        with pytest.raises(Full, match="alarm disarm"):
            driver.commit(space, Commit({}, [], [], [Row(b"k1", value, ANY)]))


@pytest.mark.parametrize("error", ["rpc not supported for learner", "not capable"])
def test_write_that_a_member_has_turned_away_is_sent_again(strict, error):
    proxy, driver, space = strict
    proxy.next_errors.append(error)
    assert driver.write(space, [Row(b"k2", b"v", ANY)]) == [True]
