"""CLIENT ONCE: a request with a client ID and sequence number executes once, however often it is retried."""

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.store.engines import layout
from comity.store.limits import ReplicatedLimits, StoreLimits


@pytest.fixture
def replica() -> Replica:
    return Replica(Log())


def once(replica: Replica, text: str, protocol: int = 2) -> bytes:
    return replica.run([b"CLIENT", b"ONCE", *words(text)], protocol=protocol)[0]


def test_retry_returns_first_reply_and_changes_nothing(replica: Replica) -> None:
    assert once(replica, "me 1 INCR n") == b":1\r\n"
    assert once(replica, "me 1 INCR n") == b":1\r\n"
    assert once(replica, "me 2 incr n") == b":2\r\n"
    assert once(replica, "me 1 INCR n") == b":1\r\n"
    assert replica.run(words("GET n")) == [b"$1\r\n2\r\n"]


def test_clients_do_not_share_sequences(replica: Replica) -> None:
    assert [once(replica, f"{name} 1 INCR n") for name in "abc"] == [b":1\r\n", b":2\r\n", b":3\r\n"]


def test_error_replies_are_cached_too(replica: Replica) -> None:
    replica.run(words("SET n text"))
    error = b"-ERR value is not an integer or out of range\r\n"
    assert once(replica, "me 1 INCR n") == error
    replica.run(words("SET n 5"))
    assert once(replica, "me 1 INCR n") == error
    assert once(replica, "me 2 NOSUCH n").startswith(b"-ERR unknown command 'NOSUCH'")
    assert once(replica, "me 3 GET").startswith(b"-ERR wrong number of arguments for 'get'")


def test_before_format_8_an_unknown_client_must_begin_at_one() -> None:
    replica = Replica(Log(format=7))
    assert once(replica, "me 2 SET k v").startswith(b"-INDETERMINATE ")
    assert replica.run(words("EXISTS k")) == [b":0\r\n"]
    assert once(replica, "me 1 SET k v") == b"+OK\r\n"


def test_out_of_order_sequence_within_window_is_executed(replica: Replica) -> None:
    for sequence in (1, 5, 3, 2):
        assert once(replica, f"me {sequence} APPEND k {sequence}") in (
            b":1\r\n",
            b":2\r\n",
            b":3\r\n",
            b":4\r\n",
        )
    assert once(replica, "me 5 APPEND k 5") == b":2\r\n"
    assert replica.run(words("GET k")) == [b"$4\r\n1532\r\n"]


def test_sequence_below_window_is_indeterminate_and_not_executed(replica: Replica) -> None:
    for sequence in range(1, 66):
        once(replica, f"me {sequence} INCR n")
    assert once(replica, "me 1 INCR n").startswith(b"-INDETERMINATE ")
    assert once(replica, "me 2 INCR n") == b":2\r\n"
    assert replica.run(words("GET n")) == [b"$2\r\n65\r\n"]


def test_retry_is_not_executed_when_reply_was_too_large_to_cache() -> None:
    limits = StoreLimits(replicated=ReplicatedLimits(client_answer_bytes=100))
    replica = Replica(Log(), limits=limits)
    replica.run([b"SET", b"k", b"x" * 200])
    assert len(once(replica, "me 1 GETDEL k")) > 200
    replica.run(words("SET k again"))
    assert once(replica, "me 1 GETDEL k").startswith(b"-INDETERMINATE the request was carried out once")
    assert replica.run(words("GET k")) == [b"$5\r\nagain\r\n"]
    assert replica.machine.stats()["client_answer_bytes"] == 0


@pytest.mark.parametrize("command", [b"GET k", b"COPY k %d", b"GETEX k"])
def test_request_over_budget_of_format_9_entry_can_be_retried_with_same_sequence(command: bytes) -> None:
    limits = StoreLimits(replicated=ReplicatedLimits(made_per_entry=1000))
    replica = Replica(Log(format=9), limits=limits)
    replica.run([b"SET", b"k", b"x" * 300])
    requests = [
        [b"CLIENT", b"ONCE", b"%d" % number, b"1", *(command.replace(b"%d", b"%d" % number)).split()]
        for number in range(9)
    ]
    answers = replica.run(*requests)
    assert not answers[0].startswith(b"-")
    assert answers[-1].startswith(b"-TRYAGAIN ")
    assert sum(len(answer) for answer in answers if answer[:1] != b"-") < 1400
    assert replica.run(requests[-1]) == answers[:1]


def test_least_recently_used_session_is_evicted() -> None:
    limits = StoreLimits(replicated=ReplicatedLimits(clients=2))
    replica = Replica(Log(), limits=limits)
    for name in ("a", "b"):
        once(replica, f"{name} 1 INCR n")
    once(replica, "a 2 INCR n")
    once(replica, "c 1 INCR n")
    assert once(replica, "b 2 INCR n").startswith(b"-INDETERMINATE this client id is not known")
    assert once(replica, "a 2 INCR n") == b":3\r\n"
    assert replica.machine.stats()["clients"] == 2


TWO_SESSIONS = StoreLimits(replicated=ReplicatedLimits(clients=2, forgotten_ms=4000, forgotten_clients=5))


def evict_with(replica: Replica, *names: str) -> None:
    for name in names:
        assert once(replica, f"{name} 1 INCR crowd")[:1] == b":"


def test_retry_from_evicted_client_is_not_treated_as_new() -> None:
    replica = Replica(Log(), limits=TWO_SESSIONS)
    assert once(replica, "pay-42 1 INCR balance") == b":1\r\n"
    evict_with(replica, "a", "b", "c")
    assert once(replica, "pay-42 1 INCR balance").startswith(b"-INDETERMINATE this client id is not known")
    assert replica.run(words("GET balance")) == [b"$1\r\n1\r\n"]
    assert once(replica, "pay-43 1 INCR balance") == b":2\r\n", "new clients are still accepted"


@pytest.mark.parametrize("flushed", ["before", "after", "never"])
def test_eviction_record_survives_flushall_restart_and_snapshot(flushed: str) -> None:
    replica = Replica(Log(), limits=TWO_SESSIONS)
    assert once(replica, "pay-42 1 INCR balance") == b":1\r\n"
    evict_with(replica, "a", "b", "c")
    if flushed == "before":
        replica.flush()
    replica.run(words("FLUSHALL"))
    if flushed == "after":
        replica.flush()
        replica.sync()
    replica.crash()
    replica.catch_up()
    assert once(replica, "pay-42 1 INCR balance").startswith(b"-INDETERMINATE ")
    replica.flush()
    copy = Replica(replica.log, limits=TWO_SESSIONS)
    copy.copy_from(replica)
    assert copy.machine.digest() == replica.machine.digest()
    assert once(copy, "pay-42 1 INCR balance").startswith(b"-INDETERMINATE ")
    assert copy.run(words("EXISTS balance")) == [b":0\r\n"]


def test_eviction_record_expires_and_is_deleted() -> None:
    replica = Replica(Log(), limits=TWO_SESSIONS)
    once(replica, "old 1 INCR n")
    evict_with(replica, "a", "b")
    replica.flush()
    replica.log.now_ms += 4000
    assert once(replica, "old 1 INCR n").startswith(b"-INDETERMINATE ")
    replica.log.now_ms += 1001
    assert once(replica, "old 1 INCR n") == b":2\r\n"
    replica.flush()
    family = layout.family_prefix(layout.generation_prefix(7, 2), layout.FAMILY_FORGOTTEN)
    assert len(list(replica.engine.scan(family, layout.prefix_end(family)))) == 1, (
        "only the eviction record of a remains"
    )


def test_new_clients_are_rejected_while_eviction_records_are_full() -> None:
    replica = Replica(Log(), limits=TWO_SESSIONS)
    evict_with(replica, *"abcdefg")
    assert replica.machine.stats()["forgotten_clients"] == 5
    assert once(replica, "h 1 INCR n").startswith(b"-TRYAGAIN too many clients that number their requests")
    assert once(replica, "g 2 INCR n") == b":1\r\n", "existing sessions keep working"
    replica.log.now_ms += 5001
    assert once(replica, "h 1 INCR n") == b":2\r\n"


def test_total_size_of_cached_replies_is_bounded() -> None:
    limits = StoreLimits(replicated=ReplicatedLimits(clients_answer_bytes=500))
    replica = Replica(Log(), limits=limits)
    replica.run([b"SET", b"k", b"x" * 100])
    for number in range(50):
        once(replica, f"client-{number} 1 GET k")
        assert replica.machine.stats()["client_answer_bytes"] <= 500
    assert once(replica, "client-49 1 GET k").endswith(b"xx\r\n")


def test_cached_reply_is_converted_to_resp_version_of_retry(replica: Replica) -> None:
    assert once(replica, "me 1 MGET a b") == b"*2\r\n$-1\r\n$-1\r\n"
    assert once(replica, "me 1 MGET a b", protocol=3) == b"*2\r\n_\r\n_\r\n"
    assert once(replica, "me 2 GET a", protocol=3) == b"_\r\n"
    replica.run([b"SET", b"a", b"_\r\n$-1\r\n"])
    assert once(replica, "me 2 GET a") == b"$-1\r\n"
    assert once(replica, "me 3 GET a") == b"$8\r\n_\r\n$-1\r\n\r\n"
    assert once(replica, "me 3 GET a", protocol=3) == b"$8\r\n_\r\n$-1\r\n\r\n"


@pytest.mark.parametrize("flushed", [False, True])
def test_deduplication_survives_flushall_restart_and_snapshot(replica: Replica, flushed: bool) -> None:
    once(replica, "me 1 INCR n")
    if flushed:
        replica.flush()
    replica.run(words("FLUSHALL"))
    replica.flush()
    replica.sync()
    replica.crash()
    assert once(replica, "me 1 INCR n") == b":1\r\n"
    replica.flush()
    copy = Replica(replica.log)
    copy.copy_from(replica)
    replica = copy
    assert once(replica, "me 1 INCR n") == b":1\r\n"
    assert once(replica, "me 2 INCR n") == b":1\r\n"


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("me", b"wrong number of arguments for 'client|once'"),
        ("me 1", b"wrong number of arguments for 'client|once'"),
        ("me x GET k", b"value is not an integer"),
        ("me 0 GET k", b"a sequence is 1 or more"),
        ("me -1 GET k", b"a sequence is 1 or more"),
        ("x" * 129 + " 1 GET k", b"a client id has 1 to 128 bytes"),
        ("me 1 CLIENT ONCE you 1 GET k", b"cannot be inside another"),
        ("me 1 MULTI", b"concerns a connection"),
    ],
)
def test_malformed_request_is_rejected(replica: Replica, text: str, error: bytes) -> None:
    assert error in once(replica, text)


def test_other_client_subcommands_are_rejected_in_the_log(replica: Replica) -> None:
    assert replica.run(words("CLIENT ID"), [b"CLIENT"]) == [
        b"-ERR only CLIENT ONCE can be in the log\r\n",
        b"-ERR wrong number of arguments for 'client' command\r\n",
    ]
