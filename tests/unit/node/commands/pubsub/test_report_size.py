"""The events of a transaction across shards take little room in the log, however long its keys are."""

from tests.support.memory_client import OK, Client, started

from comity.node.txn.validate import read_sets

SCRIPT = "for i = 1, 50 do redis.call('SET', KEYS[1], i, 'EX', 60) end return redis.call('INCR', KEYS[2])"


def test_report_names_each_key_once_and_subscribers_get_every_event(monkeypatch):
    cluster, key, reports = started(1), b"o:" + b"k" * 1000, []
    client, subscriber, encode = Client(cluster), Client(cluster), read_sets.encode_report
    monkeypatch.setattr(read_sets, "encode_report", lambda each: reports.append(encode(each)) or reports[-1])
    assert client("KEYSPACE CREATE o") == client("CONFIG SET notify-keyspace-events EA") == OK
    subscriber("SUBSCRIBE __keyevent@0__:set")
    assert client(["EVAL", SCRIPT, 2, key, "other"]) == 1
    assert [message[2] for message in subscriber.receive(51, within_ms=50)] == [key] * 50
    assert max(report[1].count(key) for report in reports) == 1
