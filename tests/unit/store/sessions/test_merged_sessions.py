"""Sessions that are at their limits, or are merged in any order and more than once, still answer retries."""

import random
from itertools import permutations

import pytest
from msgspec.msgpack import encode
from tests.support.state_machines import SMALL, Log, Replica, words

from comity.node.control.migration.client_export import ClientExport
from comity.store.commands import two_phase
from comity.store.commands.migration import DROP_REPLIES
from comity.store.commands.once_parts import OncePart, encode_part, transaction_name
from comity.store.commands.once_receipts import RequestId, encode_receipt
from comity.store.commands.settlement import settled_replies
from comity.store.compat.replies import bulk
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.sessions.tickets import Attempt, store_attempt

OK, UNKNOWN = b"+OK\r\n", b"-INDETERMINATE "
NAME, DIGEST = transaction_name(b"me", b"1"), bytes(8)


def group(**limits):
    return Replica(Log(), limits=StoreLimits(replicated=ReplicatedLimits(**limits)))


def once(replica, text):
    return replica.run(words(f"CLIENT ONCE {text}"))[0]


def exported(replica, prefix=b""):
    return list(ClientExport(prefix).commands(replica.machine.context.clients))


def merge(target, *sources):
    for source in sources:
        assert set(target.run(*exported(source))) == {OK}
    return target


def reply_bytes(replica):
    return replica.machine.stats()["client_answer_bytes"]


class Window:
    """A model of one session before format 8. A reply that has been dropped is empty."""

    def __init__(self):
        self.replies, self.last = {}, 0

    def is_passed(self, sequence):
        return sequence <= self.last - SMALL.replicated.client_answers

    def size(self):
        return sum(map(len, self.replies.values()))

    def add(self, sequence, reply):
        self.replies[sequence], self.last = reply, max(self.last, sequence)
        self.replies = {each: kept for each, kept in self.replies.items() if not self.is_passed(each)}
        for each in self.replies:
            if self.size() > SMALL.replicated.client_answer_bytes:
                self.replies[each] = b""


def test_session_of_format_7_matches_its_model_although_older_copies_are_merged_in():
    rng, replica, model, copies = random.Random(1), Replica(Log(format=7), limits=SMALL), Window(), []
    for _ in range(300):
        sequence = max(1, model.last + rng.choice([-3, -2, -1, 0, 1, 1, 2, 3])) if model.last else 1
        value = bytes(rng.choice([1, 1, 1, 1, 25, 50]))
        _, reply, left = replica.run(
            [b"SET", b"k", value], words(f"CLIENT ONCE me {sequence} GETDEL k"), words("DEL k")
        )
        if sequence in model.replies or model.is_passed(sequence):
            assert reply.startswith(model.replies.get(sequence) or UNKNOWN)
            assert left == b":1\r\n"
        else:
            assert (reply, left) == (bulk(value), b":0\r\n")
            model.add(sequence, reply)
        copies += exported(replica)
        assert replica.run(rng.choice(copies[-8:])) == [OK]
        assert reply_bytes(replica) == model.size()


def test_reply_of_format_7_is_not_replayed_for_a_keyspace_that_has_moved_in():
    source, target = Replica(Log(format=7)), Replica(Log(format=7))
    for replica, request in ((source, "1 SET k:a x"), (target, "1 SET a x"), (target, "2 SET b x")):
        assert once(replica, f"me {request}") == OK
    target.log.format = 8
    target.run(*exported(source, prefix=b"k:"))
    assert once(target, "me 2 SET k:b x").startswith(UNKNOWN)


@pytest.mark.parametrize("version", [7, 8])
def test_dropped_replies_leave_the_table_and_their_requests_are_not_repeated(version):
    replica = Replica(Log(format=version))
    replica.run(words("RPUSH k secret other"), words("CLIENT ONCE me 1 LPOP k"))
    replica.log.format = Log.format
    assert replica.run([DROP_REPLIES]) == [OK]
    assert b"secret" not in encode(exported(replica))
    assert once(replica, "me 1 LPOP k").startswith(UNKNOWN)
    assert reply_bytes(replica) == 0


def test_only_client_keeps_its_session_beyond_the_limit_for_all_clients():
    replica = group(clients_answer_bytes=1)
    assert [once(replica, "me 1 INCR n") for _ in range(2)] == [b":1\r\n"] * 2


@pytest.mark.parametrize("refuses", [False, True])
def test_evicted_client_is_new_only_under_the_limits_of_format_1(refuses):
    replica = group(clients=1, refuses_forgotten=refuses)
    replies = [once(replica, f"{client} 1 INCR n") for client in "aba"]
    assert replies[2].startswith(UNKNOWN if refuses else b":3")


def test_merged_session_drops_its_oldest_replies_beyond_its_limit():
    source = group()
    replies = [once(source, f"me {sequence} INCR n") for sequence in (1, 2, 3)]
    target = merge(group(client_answer_bytes=8), source)
    assert once(target, "me 1 INCR n").startswith(UNKNOWN)
    assert [once(target, f"me {sequence} INCR n") for sequence in (2, 3)] == replies[1:]


@pytest.mark.parametrize("sequences", [(1, 2), (2, 1)])
def test_merged_channel_keeps_only_the_large_reply_of_its_newest_ticket(sequences):
    target = group()
    for sequence in sequences:
        source, attempt = group(), Attempt([b"%d" % sequence * 2000])
        store_attempt(source.machine.context.clients, b"channel", sequence, attempt, source.log.now_ms)
        merge(target, source)
    assert reply_bytes(target) < 3000
    assert settled_replies(*target.run(words("COMITY.SETTLE channel 2"))) == [b"2" * 2000]


def test_tombstone_counts_once_at_every_stage_of_a_flush_and_not_after_its_time():
    source, target = group(clients=1), group()
    for client in ("evicted", "other"):
        once(source, f"{client} 1 INCR n")

    def check():
        assert merge(target, source).machine.stats()["forgotten_clients"] == 1
        assert once(target, "evicted 1 INCR n").startswith(UNKNOWN)

    check()
    job = target.machine.begin_flush()
    check()
    job.run()
    target.machine.end_flush(job)
    check()
    late = group()
    late.log.now_ms += 2 * ReplicatedLimits().forgotten_ms
    assert merge(late, source).machine.stats()["forgotten_clients"] == 0


# -- transactions


def prepare(replica, number, *commands, protocol=2):
    return replica.run(two_phase.encode_prepare((1, 1, number), [0], 1, (), commands), protocol=protocol)[0]


def retry_both_commands(replica):
    marker = [two_phase.ONCE, NAME, encode_part(OncePart(DIGEST, [0, 1], 0))]
    return prepare(replica, 1, marker, words("GET a"), words("INCR b"), protocol=3)


@pytest.mark.parametrize("is_target_new", [False, True])
def test_parts_of_a_transaction_are_joined_in_any_order(is_target_new):
    only_watched_by_a_retry = (b"3", [], [])
    for parts in permutations([(b"2", [0], [b"$-1\r\n"]), (b"2", [1], [b":7\r\n"]), only_watched_by_a_retry]):
        groups = [group()] if is_target_new else []
        for protocol, places, replies in parts:
            groups.append(group())
            part = encode_part(OncePart(DIGEST, places, 0))
            assert groups[-1].run([two_phase.KEEP, NAME, protocol, encode(replies), part]) == [OK]
        assert retry_both_commands(merge(*groups)) == bulk(encode([b"_\r\n", b":7\r\n"])), parts


@pytest.mark.parametrize("count", [1, 2, 3])
def test_replies_without_positions_answer_only_a_part_of_their_size(count):
    replica, replies = group(), encode([b":7\r\n"] * count)
    replica.run([two_phase.KEEP, NAME, b"2", replies])
    assert (replies if count == 2 else b"INDETERMINATE") in retry_both_commands(replica)


def test_undecided_transaction_holds_back_only_other_attempts_of_its_own_request():
    replica = group()
    mine, yours = (encode_receipt(RequestId(client, DIGEST, 1), 2, OK) for client in (b"me", b"you"))
    votes = [
        prepare(replica, number, words(f"INCR k{number}"), *receipts)
        for number, receipts in enumerate([[], [yours], [mine], [mine]], 1)
    ]
    assert votes == [bulk(encode([b":1\r\n"]))] * 3 + [two_phase.LOCKED]
