"""Batches are applied once and in order, and all replicas skip malformed entries in the same way."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.state_machines import Log, Replica, words

from comity.store import execution
from comity.store.command import Apply
from comity.store.commands.transactions import encode_exec
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.payloads.batches import Answer, encode_batch, encode_proposal


def replica_with(limits: ReplicatedLimits | None = None) -> Replica:
    return Replica(Log(), limits=StoreLimits(replicated=limits or ReplicatedLimits()))


def propose(replica: Replica, *batches: bytes) -> list[Answer]:
    replica.log.propose(*batches)
    return replica.catch_up()[-1]


def batch(sequence: int, text: str, after: int = 0, origin: int = 1, incarnation: int = 1) -> bytes:
    return encode_batch(origin, incarnation, sequence, after, 2, [words(text)])


def test_entry_returns_replies_for_its_batches_in_order() -> None:
    replica = replica_with()
    answers = propose(replica, batch(1, "SET k 1"), batch(1, "INCR k", origin=2), batch(2, "GET k", after=1))
    assert answers == [
        Answer(1, 1, 1, [b"+OK\r\n"]),
        Answer(2, 1, 1, [b":2\r\n"]),
        Answer(1, 1, 2, [b"$1\r\n2\r\n"]),
    ]


def test_duplicate_batch_changes_nothing_and_has_no_replies() -> None:
    replica = replica_with()
    first, again = propose(replica, batch(1, "INCR n"), batch(1, "INCR n"))
    assert (first, again) == (Answer(1, 1, 1, [b":1\r\n"]), Answer(1, 1, 1, None))
    assert propose(replica, batch(1, "INCR n")) == [Answer(1, 1, 1, None)]
    assert (replica.machine.last_sequence(1, 1), replica.machine.last_sequence(1, 2)) == (1, 0)


def test_batch_is_skipped_until_its_predecessor_is_applied() -> None:
    replica = replica_with()
    assert propose(replica, batch(3, "INCR n", after=2)) == []
    assert propose(replica, batch(1, "INCR n")) == [Answer(1, 1, 1, [b":1\r\n"])]
    assert propose(replica, batch(3, "INCR n", after=1)) == [Answer(1, 1, 3, [b":2\r\n"])]
    assert propose(replica, batch(2, "INCR n", after=1)) == [Answer(1, 1, 2, None)]


def test_new_incarnation_resets_sequence_and_fences_the_old_one() -> None:
    replica = replica_with()
    propose(replica, batch(1, "INCR n"), batch(2, "INCR n", after=1))
    assert propose(replica, batch(1, "INCR n", incarnation=2)) == [Answer(1, 2, 1, [b":3\r\n"])]
    assert propose(replica, batch(3, "INCR n", after=2), batch(2, "INCR n")) == []
    assert replica.machine.last_sequence(1, 1) == 0


def test_only_the_proposing_node_builds_replies() -> None:
    """Other replicas apply the writes of a batch but skip its reads."""
    log = Log()
    proposer, other = Replica(log), Replica(log)
    proposer.machine.answers_for, other.machine.answers_for = (1, 1), (2, 1)
    log.commands(
        *map(words, ("SET k v", "GET k", "gEt k", "MGET k k", "TTL k", "INCR n")),
        encode_exec([], [words("GET k"), words("INCR n")]),
    )
    value = b"$1\r\nv\r\n"
    replies = [b"+OK\r\n", value, value, b"*2\r\n" + 2 * value, b":-1\r\n", b":1\r\n"]
    assert proposer.catch_up()[-1][0].replies == [*replies, b"*2\r\n" + value + b":2\r\n"]
    assert other.catch_up()[-1] == []
    assert proposer.machine.digest() == other.machine.digest()


def test_least_recently_used_origin_is_evicted() -> None:
    replica = replica_with(ReplicatedLimits(origins=2))
    for origin in (1, 2):
        propose(replica, batch(1, "INCR n", origin=origin))
    propose(replica, batch(2, "INCR n", origin=1))
    propose(replica, batch(1, "INCR n", origin=3))
    assert [replica.machine.last_sequence(origin, 1) for origin in (1, 2, 3)] == [2, 0, 1]


def test_last_applied_sequence_survives_restart_and_snapshot() -> None:
    replica = replica_with()
    propose(replica, batch(1, "INCR n"), batch(2, "GET n", after=1))
    replica.flush()
    replica.sync()
    replica.crash()
    assert replica.machine.last_sequence(1, 1) == 2
    copy = replica_with()
    copy.copy_from(replica)
    assert copy.machine.last_sequence(1, 1) == 2


def test_log_time_is_monotonic() -> None:
    replica = replica_with()
    replica.machine.apply(1, 1, encode_proposal(5000, []))
    replica.machine.apply(2, 1, encode_proposal(4000, [batch(1, "SET k v PX 10")]))
    assert replica.machine.stamp_ms == 5000
    assert replica.machine.next_expiry_ms() == 5010


MALFORMED = [
    b"",
    b"junk",
    msgspec.msgpack.encode([1]),
    msgspec.msgpack.encode([-1, []]),
    msgspec.msgpack.encode([1 << 63, []]),
    msgspec.msgpack.encode([1, [], 2]),
    msgspec.msgpack.encode([1, [], 99]),
    msgspec.msgpack.encode([1, ["text"]]),
    msgspec.msgpack.encode({"stamp_ms": 1}),
]


def test_a_malformed_entry_is_counted_and_does_nothing() -> None:
    replica = replica_with()
    for payload in MALFORMED:
        replica.log.entries.append(("command", payload))
        assert replica.catch_up() == [[]]
    assert replica.machine.malformed == len(MALFORMED)
    assert replica.machine.applied == len(MALFORMED)
    assert replica.machine.stamp_ms == 0


def test_a_malformed_batch_does_not_stop_the_others() -> None:
    replica = replica_with()
    wrong = [
        b"junk",
        msgspec.msgpack.encode([1, 1, 1, 0, 0, 4, []]),
        msgspec.msgpack.encode([1, 1, 1, 0, 0, 2, [["text"]]]),
        msgspec.msgpack.encode([-1, 1, 1, 0, 0, 2, []]),
    ]
    assert propose(replica, *wrong, batch(1, "INCR n")) == [Answer(1, 1, 1, [b":1\r\n"])]
    assert replica.machine.malformed == len(wrong)


arguments = st.lists(
    st.binary(max_size=6) | st.sampled_from([b"SET", b"EXEC", b"CLIENT", b"ONCE", b"k", b"1", b"EX"]),
    max_size=6,
)


@pytest.mark.slow
@given(st.lists(st.lists(arguments, max_size=4) | st.binary(max_size=12), max_size=6))
def test_replicas_agree_on_arbitrary_log_contents(contents: list[list[list[bytes]] | bytes]) -> None:
    log = Log()
    left, right = Replica(log), Replica(log)
    for content in contents:
        if isinstance(content, bytes):
            log.entries.append(("command", content))
            log.propose(content)
        else:
            log.commands(*content)
    for answers in left.catch_up():
        for answer in answers:
            assert all(reply.endswith(b"\r\n") for reply in answer.replies or [])
    for _ in contents:
        right.catch_up()
        right.flush()
        right.sync()
        right.crash()
    right.catch_up()
    assert right.machine.digest() == left.machine.digest()


KEYS = st.sampled_from([f"k{number}" for number in range(12)])
VALUES = st.sampled_from(["''", "v", "value" * 40])
SETS = st.tuples(KEYS, VALUES).map(lambda each: f"SET {each[0]} {each[1]}")
OTHERS = st.one_of(
    KEYS.map(lambda key: f"SET {key} timed PX 5"),
    KEYS.map(lambda key: f"DEL {key}"),
    KEYS.map(lambda key: f"GET {key}"),
    KEYS.map(lambda key: f"APPEND {key} more"),
)


@pytest.mark.slow
@given(st.lists(st.lists(st.one_of(SETS, SETS, SETS, OTHERS), max_size=30), max_size=6), st.booleans())
def test_batched_set_fast_path_matches_general_path(batches: list[list[str]], small: bool) -> None:
    limits = StoreLimits(cache_bytes=700 if small else 1 << 20)
    at_once, one_by_one = Replica(Log(), limits=limits), Replica(Log(), limits=limits)
    for texts in batches:
        answers = []
        # The mixed-case spelling bypasses the fast path.
        for replica, spelling in ((at_once, "SET"), (one_by_one, "sEt")):
            replica.log.now_ms += 3
            replica.log.commands(*[words(text.replace("SET", spelling)) for text in texts])
            answers.append(replica.catch_up())
        assert answers[0] == answers[1]
        assert at_once.machine.digest() == one_by_one.machine.digest()
        for name in ("keys", "expires", "dirty_keys"):
            assert at_once.machine.stats()[name] == one_by_one.machine.stats()[name]
        if not small:
            assert at_once.machine.stats()["cached_bytes"] == one_by_one.machine.stats()["cached_bytes"]


def replace_incr(monkeypatch: pytest.MonkeyPatch, handler: Apply) -> None:
    entry = (handler, 2, 2, True)
    monkeypatch.setitem(execution.LOG_DISPATCH, b"INCR", entry)


def test_internal_error_in_command_becomes_error_reply(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Crashing instead would stop every replica, and again on each replay."""

    def broken(ctx: object, args: list[bytes]) -> bytes:
        raise TypeError("a mistake in a command")

    replace_incr(monkeypatch, broken)
    replica = replica_with()
    answer = propose(replica, batch(1, "INCR n"), batch(2, "SET k v", after=1))[0]
    assert answer.replies is not None
    assert answer.replies[0].startswith(b"-ERR this command failed")
    assert (replica.machine.command_exception_count, replica.machine.read([words("GET k")], 2)) == (
        1,
        [b"$1\r\nv\r\n"],
    )


def test_memory_error_in_command_propagates(monkeypatch: pytest.MonkeyPatch) -> None:
    def starved(ctx: object, args: list[bytes]) -> bytes:
        raise MemoryError

    replace_incr(monkeypatch, starved)
    with pytest.raises(MemoryError):
        propose(replica_with(), batch(1, "INCR n"))


@pytest.mark.parametrize(
    "last",
    [
        "SET d 4 EX 10",
        "set a 4 EX 30",
        "SET list 4 EX 10",
        "SET d 4 PX 10",
        "SET d 4 EX 0",
        "SET d 4 EX ten",
        "SET d 4 EX 9223372036854775807",
        "SET d 4 NX GET",
        "SET d 4 EX 10 NX",
        "RPUSH list 4 EX 10",
    ],
)
@pytest.mark.parametrize("option", ["EX", "px", "PXAT", "NX"])
def test_batch_of_expiring_sets_does_what_its_commands_do_one_by_one(option: str, last: str) -> None:
    texts = [f"SET a 1 {option} 10", f"SET b 2 {option} 20", f"SET c 3 {option} 10"]
    texts.append(last.replace("EX", option))
    together, apart = replica_with(), replica_with()
    for replica in (together, apart):
        propose(replica, batch(1, "RPUSH list x", origin=2), batch(2, "SET b old", origin=2))
    (answer,) = propose(together, encode_batch(1, 1, 4, 0, 2, [words(text) for text in texts]))
    answers = propose(apart, *(batch(number, text) for number, text in enumerate(texts, 1)))
    assert answer.replies == [reply for each in answers for reply in each.replies or ()]
    assert together.machine.digest() == apart.machine.digest()
