"""Hash field expiry follows log time, is irreversible, and deletes a hash with its last field."""

import pytest
from tests.support.state_machines import Log, Replica, words


@pytest.fixture
def replica() -> Replica:
    replica = Replica(Log())
    replica.run(words("HSET h a 1 b 2"), words("HPEXPIRE h 1000 FIELDS 1 a"))
    return replica


def read(replica: Replica, text: str) -> bytes:
    (reply,) = replica.machine.read([words(text)], 2)
    return reply


def test_field_expires_only_when_log_time_advances(replica: Replica) -> None:
    replica.log.now_ms += 2000
    assert read(replica, "HGET h a") == b"$1\r\n1\r\n", "log time has not advanced yet"
    replica.run(words("SET other v"))
    assert read(replica, "HGET h a") == b"$-1\r\n"
    assert read(replica, "HGETALL h") == b"*2\r\n$1\r\nb\r\n$1\r\n2\r\n"
    assert read(replica, "HLEN h") == b":1\r\n"


def test_field_ttls_survive_flush_in_older_format(replica: Replica) -> None:
    replica.flush(1)
    replica.sync()
    replica.crash()
    assert read(replica, "HGET h b") == b"$1\r\n2\r\n"


def test_expired_field_stays_expired_when_clock_goes_back(replica: Replica) -> None:
    replica.log.now_ms += 2000
    replica.run(words("SET other v"))
    replica.log.now_ms -= 5000
    assert replica.run(words("HGET h a"), words("HTTL h FIELDS 1 a")) == [b"$-1\r\n", b"*1\r\n:-2\r\n"]


def test_hash_is_deleted_when_last_field_expires(replica: Replica) -> None:
    assert replica.run(words("HPEXPIRE h 500 FIELDS 1 b")) == [b"*1\r\n:1\r\n"]
    assert replica.machine.next_expiry_ms() == replica.log.now_ms + 500
    replica.log.now_ms += 2000
    assert replica.run(words("SET other v"), words("EXISTS h"), words("DBSIZE")) == [
        b"+OK\r\n",
        b":0\r\n",
        b":1\r\n",
    ]
    assert replica.machine.next_expiry_ms() is None


def test_expired_fields_are_invisible_before_they_are_reclaimed(replica: Replica) -> None:
    replica.run(words("HSET big " + " ".join(f"f{number} v" for number in range(300))))
    fields = " ".join(f"f{number}" for number in range(299))
    replica.run(words(f"HPEXPIRE big 100 FIELDS 299 {fields}"))
    replica.log.now_ms += 2000
    replica.run(words("SET other v"))
    assert read(replica, "HLEN big") == b":1\r\n"
    assert read(replica, "HRANDFIELD big 5") == b"*1\r\n$4\r\nf299\r\n"
    assert read(replica, "HSCAN big 0 COUNT 1000") == b"*2\r\n$1\r\n0\r\n*2\r\n$4\r\nf299\r\n$1\r\nv\r\n"
    assert replica.run(words("HSET big f0 new"), words("HLEN big")) == [b":1\r\n", b":2\r\n"]


@pytest.mark.parametrize("command", ["RENAME h g", "COPY h g"])
def test_rename_and_copy_preserve_field_ttls(replica: Replica, command: str) -> None:
    replica.run(words(command))
    replica.flush()
    replica.sync()
    replica.crash()
    assert read(replica, "HPEXPIRETIME g FIELDS 2 a b") == b"*2\r\n:%d\r\n:-1\r\n" % (
        replica.log.now_ms + 1000
    )
    replica.log.now_ms += 2000
    assert replica.run(words("SET other v"), words("HGET g a")) == [b"+OK\r\n", b"$-1\r\n"]
