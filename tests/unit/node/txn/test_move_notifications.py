"""MOVE and COPY ... DB send the notifications that Redis sends."""

from tests.support.memory_client import OK, Client, started


def test_move_and_copy_notify_their_own_events():
    cluster = started(1)
    client, subscriber = Client(cluster), Client(cluster)
    assert client.pipeline("SET s v EX 100", "RPUSH l a b", "SET t v") == [OK, 2, OK]
    assert client("CONFIG SET notify-keyspace-events KA") == OK
    subscriber("PSUBSCRIBE __keyspace*")

    def events(*commands):
        client.pipeline(*commands)
        messages = subscriber.receive(9, within_ms=50)
        return sorted(b"%b %b" % (message[2].partition(b"@")[2], message[3]) for message in messages)

    assert events("MOVE s 1") == [b"0__:s move_from", b"1__:s move_to"]
    assert events("COPY l m DB 1") == [b"1__:m copy_to"]
    assert events("MOVE l 1") == [b"0__:l move_from", b"1__:l move_to"]
    assert events("MULTI", "MOVE t 1", "SET t new", "EXEC") == [
        b"0__:t move_from",
        b"0__:t set",
        b"1__:t move_to",
    ]
    one = Client(cluster, database=1)
    assert one.pipeline("GET s", "LRANGE l 0 -1", "LRANGE m 0 -1") == [b"v", [b"a", b"b"], [b"a", b"b"]]
    assert 0 < one("TTL s") <= 100
    assert client("KEYS *") == [b"t"]
