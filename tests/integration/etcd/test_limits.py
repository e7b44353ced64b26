"""The limits on a request: what a front refuses by itself, and what works once they are raised."""

import json
from contextlib import closing

import pytest
from aetcd.rpc import rpc_pb2 as pb
from tests.support.cli_output import output_of
from tests.support.etcd_calls import Failure, Grpc, Json, real_etcd
from tests.support.etcd_wire import value_of

from comity.etcd import import_source
from comity.formats.etcd_limits import MAX_REQUEST_BYTES, MAX_TXN_OPS
from comity.store.types.revisioned import transaction_parser
from comity.units import MIB

TOO_MANY = Failure(3, "etcdserver: too many operations in txn request")
TOO_LARGE = Failure(3, "etcdserver: request is too large")
EVERYTHING = {"key": b"\0", "range_end": b"\0"}


def puts(count, prefix=b"k"):
    return [{"request_put": {"key": b"%b%05d" % (prefix, number), "value": b"v"}} for number in range(count)]


def nested(**transaction):
    return {"request_txn": transaction}


def transactions_at(site):
    return site.redis.info("commandstats").get("cmdstat_rev.txn", {}).get("calls", 0)


def test_front_refuses_a_request_over_a_limit_without_asking_a_node(site):
    client = site.client()
    wide = [nested(success=[nested(success=[{"request_range": {"key": b"a"}}] * 40)] * 40)] * 40
    for transaction in (
        {"success": puts(129)},
        {"compare": [{"key": b"a"}] * 129, "failure": puts(1)},
        {"compare": [{"key": b"a"}] * 100, "failure": [nested(success=puts(29))]},
        {"success": wide, "failure": puts(1)},
    ):
        assert client.call("Txn", **transaction) == TOO_MANY
    assert client.call("Txn", success=[{"request_put": {"key": b"a", "value": bytes(2 * MIB)}}]) == TOO_LARGE
    assert transactions_at(site) == 0
    assert client.call("Txn", success=[nested(success=puts(127))]).succeeded
    assert transactions_at(site) == 1


@pytest.mark.parametrize("kind", [Grpc, Json])
@pytest.mark.parametrize(
    ("size", "count"), [(5 * MIB, 4000), pytest.param(MAX_REQUEST_BYTES, MAX_TXN_OPS, marks=pytest.mark.soak)]
)
def test_raised_limits_work(site, kind, size, count):
    front = site.front(max_request_bytes=size, max_txn_ops=count)
    judge = site.client(front)
    client = judge if kind is Grpc else Json(front.address)
    put = {"key": b"large", "value": value_of(size - 20), "prev_kv": True}
    first = judge.call("Put", **put).header.revision
    value = client.ask("Put", put)["prev_kv"]["value"]
    assert client.ask("Range", {"key": b"large"})["kvs"][0]["value"] == value
    watch = {"create_request": {"key": b"large", "start_revision": first + 1, "prev_kv": True}}
    with closing(client.follow("Watch", watch)) as responses:
        [event] = next(each["events"] for each in responses if "events" in each)
    assert event["kv"]["value"] == event["prev_kv"]["value"] == value
    assert TOO_LARGE.message in client.ask("Put", put | {"key": bytes(20)}).message

    watch = {"create_request": {**EVERYTHING, "start_revision": first + 2}}
    absent = [{"key": each["request_put"]["key"], "target": "MOD"} for each in puts(count)]
    assert client.ask("Txn", {"compare": absent, "success": puts(count)})["succeeded"]
    with closing(client.follow("Watch", watch)) as responses:
        assert len(next(each["events"] for each in responses if "events" in each)) == count
    assert TOO_MANY.message in client.ask("Txn", {"success": puts(count + 1)}).message


def test_long_transaction_before_the_upgrade_is_finalized_is_refused_with_the_reason(site, monkeypatch):
    monkeypatch.setattr(transaction_parser, "WITH_GUARDED_STORES", 1000)
    client = site.client(site.front(max_txn_ops=200))
    assert "`comity upgrade status`" in client.call("Txn", success=puts(129)).message
    assert client.call("Txn", success=puts(128)).succeeded


def test_import_names_the_limits_that_the_source_needs_before_it_changes_anything(
    site, tmp_path, monkeypatch
):
    monkeypatch.setenv("ETCD_MAX_REQUEST_BYTES", str(10 * MIB))
    monkeypatch.setenv("ETCD_MAX_TXN_OPS", "1024")
    with real_etcd(tmp_path) as address, Grpc(address) as etcd:
        for key, size in ((b"a", 1), (b"b", 3_000_000), (b"c", 5_000_000)):
            etcd.call("Put", key=key, value=value_of(size))
        words = "import", f"etcd://{address}", "--url", site.store.url
        for more in ([], ["--dry-run"], ["--max-request-bytes", 4 * MIB]):
            refusal = " ".join(output_of(*words, *more, code=2).split())
            assert "the key 'c'" in refusal
            assert f"pass --max-request-bytes {6 * MIB}" in refusal
        with monkeypatch.context() as patch:
            patch.setattr(import_source.EtcdSource, "answer_bytes", 4 * MIB)
            assert "the key 'c' has over" in output_of(*words, code=2)
        assert "etcd" not in json.dumps(site.run("KEYSPACE LIST"), default=bytes.decode)

        report = output_of(*words, "--max-request-bytes", 6 * MIB)
        assert f"with --max-request-bytes {6 * MIB} --max-txn-ops 1024\n" in report
        client = site.client(site.front(max_request_bytes=6 * MIB))
        rows = client.call("Range", **EVERYTHING).kvs
        assert rows == etcd.call("Range", **EVERYTHING).kvs
        assert all(
            isinstance(client.call("Put", key=row.key, value=row.value), pb.PutResponse) for row in rows
        )


@pytest.mark.parametrize("flag", ["--max-request-bytes", "--max-txn-ops"])
@pytest.mark.parametrize("value", [0, MAX_REQUEST_BYTES + 1])
def test_limit_out_of_range_is_refused(flag, value):
    assert "use a number from 1 to" in output_of("etcd", flag, value, code=2)


def test_diff_of_an_etcd_names_what_to_run():
    assert "--dry-run" in output_of("diff", "etcd://old-host:2379", "redis://new-host", code=2)
