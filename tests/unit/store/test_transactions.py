"""EXEC in the log, and WATCH."""

import msgspec
import pytest
from tests.support.state_machines import Log, Replica, words

from comity.store.commands.transactions import encode_exec
from comity.store.old_formats import WITH_EXACT_WATCHES
from comity.store.state import deletions
from comity.store.state.context import MAX_RECORDED_FLUSH_KEYS
from comity.store.state.deletions import WATCH_BUCKETS


@pytest.fixture
def replica() -> Replica:
    return Replica(Log())


def exec_(
    replica: Replica, *commands: str, watches: list[tuple[bytes, int, int]] | None = None, protocol: int = 2
) -> bytes:
    return replica.run(encode_exec(watches or [], [words(text) for text in commands]), protocol=protocol)[0]


def watch(replica: Replica, *keys: bytes) -> list[tuple[bytes, int, int]]:
    return [(key, *version) for key, version in zip(keys, replica.machine.versions(keys), strict=True)]


def test_exec_continues_after_a_failing_command(replica: Replica) -> None:
    reply = exec_(replica, "SET k text", "INCR k", "NOSUCH", "GET", "GET k")
    assert reply == (
        b"*5\r\n+OK\r\n-ERR value is not an integer or out of range\r\n"
        b"-ERR unknown command 'NOSUCH', with args beginning with: \r\n"
        b"-ERR wrong number of arguments for 'get' command\r\n$4\r\ntext\r\n"
    )
    assert exec_(replica) == b"*0\r\n"


def test_precomputed_replies_keep_their_position(replica: Replica) -> None:
    command = encode_exec([], [words("INCR n"), b"+PONG\r\n", words("INCR n")])
    assert replica.run(command) == [b"*3\r\n:1\r\n+PONG\r\n:2\r\n"]


def test_stateless_connection_commands_are_allowed_in_exec(replica: Replica) -> None:
    reply = exec_(replica, "PING", "PING x", "ECHO x", "SELECT 0", "SELECT 1", "UNWATCH", "MULTI")
    assert reply == (
        b"*7\r\n+PONG\r\n$1\r\nx\r\n$1\r\nx\r\n+OK\r\n-ERR DB index is out of range\r\n+OK\r\n"
        b"-ERR 'multi' concerns a connection and cannot be in the log\r\n"
    )


def test_transactions_do_not_nest(replica: Replica) -> None:
    command = encode_exec([], [encode_exec([], [words("INCR n")]), words("CLIENT ONCE me 1 INCR n")])
    (reply,) = replica.run(command)
    assert reply.count(b"cannot be inside another command") == 2
    assert replica.run(words("EXISTS n")) == [b":0\r\n"]


@pytest.mark.parametrize(
    "args",
    [
        [b"EXEC", b"junk", b"junk"],
        [b"EXEC", msgspec.msgpack.encode([["k", 1, 1]]), msgspec.msgpack.encode([])],
        [b"EXEC", msgspec.msgpack.encode([]), msgspec.msgpack.encode([1])],
    ],
)
def test_malformed_transaction_is_rejected(replica: Replica, args: list[bytes]) -> None:
    assert replica.run(args) == [b"-ERR malformed transaction\r\n"]


def test_bare_exec_in_the_log_is_rejected(replica: Replica) -> None:
    assert replica.run([b"EXEC"]) == [b"-ERR wrong number of arguments for 'exec' command\r\n"]


CHANGES = [
    "SET k other", "SET k v", "DEL k", "APPEND k x", "PEXPIRE k 100000", "PERSIST t", "RENAME k k2",
    "FLUSHALL", "RENAME t k", "COPY t k REPLACE", "GETEX k EX 100", "SETRANGE k 0 z", "GETDEL k",
    "PEXPIRE k -1",
]  # fmt: skip
NO_CHANGES = [
    "GET k",
    "SET k w NX",
    "TTL k",
    "TOUCH k",
    "SET other 1",
    "DEL nothing",
    "GETEX k",
    "PERSIST k",
    "COPY t k",
]


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_to_a_watched_key_aborts(replica: Replica, change: str) -> None:
    replica.run(words("SET k v"), words("SET t v EX 100"))
    watches = watch(replica, b"k", b"t")
    replica.run(words(change))
    assert exec_(replica, "SET done 1", watches=watches) == b"*-1\r\n"
    assert exec_(replica, "SET done 1", watches=watches, protocol=3) == b"_\r\n"
    assert replica.run(words("EXISTS done")) == [b":0\r\n"]


@pytest.mark.parametrize("change", NO_CHANGES)
def test_command_that_leaves_watched_key_unchanged_does_not_abort(replica: Replica, change: str) -> None:
    replica.run(words("SET k v"), words("SET t v EX 100"))
    watches = watch(replica, b"k", b"t")
    replica.run(words(change))
    assert exec_(replica, "SET done 1", watches=watches) == b"*1\r\n+OK\r\n"


@pytest.mark.parametrize(
    "changes",
    [["SET k v"], ["SET k v", "DEL k"], ["SET k v PX 1"], ["SET k v", "FLUSHALL"], ["SET k v EXAT 1"]],
)
def test_creating_watched_key_aborts_even_if_it_is_removed_again(
    replica: Replica, changes: list[str]
) -> None:
    watches = watch(replica, b"k")
    for change in changes:
        replica.run(words(change))
        replica.log.now_ms += 10
    assert exec_(replica, "SET done 1", watches=watches) == b"*-1\r\n"


def test_watched_key_that_stays_absent_does_not_abort(replica: Replica) -> None:
    replica.run(words("SET k v"), words("DEL k"))
    watches = watch(replica, b"k")
    replica.run(words("SET other v"), words("DEL k"))
    assert exec_(replica, "SET done 1", watches=watches) == b"*1\r\n+OK\r\n"


def test_expiry_of_a_watched_key_aborts(replica: Replica) -> None:
    replica.run(words("SET k v PX 50"))
    watches = watch(replica, b"k")
    replica.log.now_ms += 50
    assert exec_(replica, "SET done 1", watches=watches) == b"*-1\r\n"


def test_expired_unreclaimed_key_counts_as_absent_and_modified() -> None:
    replica = Replica(Log())
    # Expire so many keys at once that the next entry does not reclaim the watched one.
    replica.run(
        *([b"SET", b"%03d" % number, b"v", b"PX", b"50"] for number in range(200)), words("SET zz v PX 51")
    )
    before = watch(replica, b"zz", b"absent")
    replica.log.now_ms += 60
    replica.run(words("GET zz"))
    assert replica.machine.stats()["keys"] > 1
    after = watch(replica, b"zz")
    assert after[0][1] == 0
    assert exec_(replica, "SET done 1", watches=before[:1]) == b"*-1\r\n"


def test_watch_versions_survive_restart_and_snapshot(replica: Replica) -> None:
    replica.run(words("SET k v"), *([b"SET", b"%d" % number, b"v"] for number in range(3 * WATCH_BUCKETS)))
    replica.run(*([b"DEL", b"%d" % number] for number in range(3 * WATCH_BUCKETS)))
    watched = [b"k", *(b"%d" % number for number in range(50))]
    watches = watch(replica, *watched)
    assert all(deleted > 0 for _, version, deleted in watches if version == 0)
    replica.flush()
    replica.sync()
    replica.crash()
    copy = Replica(replica.log)
    copy.copy_from(replica)
    assert watch(replica, *watched) == watch(copy, *watched) == watches


COMMITTED, ABORTED = b"*0\r\n", b"*-1\r\n"


def create_and_delete(replica: Replica, keys: list[bytes]) -> None:
    replica.run(*([b"SET", key, b"v"] for key in keys), [b"DEL", *keys])


def unrelated(first: int, count: int) -> list[bytes]:
    return [b"other%d" % number for number in range(first, first + count)]


def test_watch_tells_deleted_keys_apart_also_after_restart_and_snapshot(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deletions, "BLOCK_KEYS", 50)
    monkeypatch.setattr(deletions, "WATCH_BUCKETS", 1)
    create_and_delete(replica, [*unrelated(0, 2000), b"earlier"])
    watches = watch(replica, b"never", b"earlier", b"soon", b"late")
    create_and_delete(replica, [b"soon"])
    for first in range(0, 1500, 300):
        create_and_delete(replica, unrelated(first, 300))
        replica.flush()
    create_and_delete(replica, [b"late"])
    digest = replica.machine.digest()
    replica.flush()
    replica.sync()
    replica.crash()
    copy = Replica(replica.log)
    copy.copy_from(replica)
    for each in (replica, copy):
        assert each.machine.digest() == digest
        assert [each.machine.context.unchanged(*one) for one in watches] == [True, True, False, False]
    create_and_delete(replica, unrelated(0, 2000))
    assert exec_(replica, watches=watches[2:3]) == ABORTED, "a forgotten deletion must still abort"


@pytest.mark.parametrize(
    ("version", "reply"), [(WITH_EXACT_WATCHES - 1, ABORTED), (WITH_EXACT_WATCHES, COMMITTED)]
)
@pytest.mark.parametrize("removal", ["DEL other", "FLUSHALL", "RENAME other third", "PEXPIRE other 1"])
def test_removing_another_key_of_the_bucket_aborts_only_in_older_formats(
    replica: Replica, monkeypatch: pytest.MonkeyPatch, removal: str, version: int, reply: bytes
) -> None:
    monkeypatch.setattr(deletions, "WATCH_BUCKETS", 1)
    replica.log.format = version
    replica.run(words("SET other v"))
    watches = watch(replica, b"k")
    replica.run(words(removal))
    replica.log.now_ms += 10
    assert exec_(replica, watches=watches) == reply


def test_watch_sees_a_deletion_that_was_logged_before_the_upgrade(replica: Replica) -> None:
    replica.log.format = WITH_EXACT_WATCHES - 1
    create_and_delete(replica, unrelated(0, 10))
    before = watch(replica, b"k")
    create_and_delete(replica, [b"k"])
    replica.log.format = WITH_EXACT_WATCHES
    replica.run(words("SET x v"))
    after = watch(replica, b"k", b"never")
    create_and_delete(replica, unrelated(0, 5 * WATCH_BUCKETS))
    assert (exec_(replica, watches=before), exec_(replica, watches=after)) == (ABORTED, COMMITTED)


def test_flush_of_many_keys_aborts_a_watch_of_one_that_was_created(replica: Replica) -> None:
    watches = watch(replica, b"k")
    replica.run(*([b"SET", key, b"v"] for key in [b"k", *unrelated(0, MAX_RECORDED_FLUSH_KEYS)]))
    replica.run(words("FLUSHALL"))
    assert exec_(replica, watches=watches) == ABORTED
