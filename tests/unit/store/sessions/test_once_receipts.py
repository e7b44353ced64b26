"""CLIENT ONCE in format 8: a cached reply is replayed only for the same command, also after a migration."""

import random
from collections import Counter

import msgspec
import pytest
from tests.support.state_machines import SMALL, Log, Replica, words

from comity.node.control.migration.client_export import ClientExport
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.sessions.receipts import MAX_SCOPES

OK, UNKNOWN, REUSED = b"+OK\r\n", b"-INDETERMINATE ", b"-ERR this client id and sequence were already used"


def once(replica, text):
    return replica.run(words(f"CLIENT ONCE {text}"))[0]


def inherit(target, *sources, prefix=b""):
    for source in sources:
        for command in ClientExport(prefix).commands(source.machine.context.clients):
            assert target.run(command) == [OK]
    return target


def test_new_client_may_begin_at_any_sequence():
    replica = Replica(Log())
    assert [once(replica, f"me {sequence} INCR n") for sequence in (700, 700, 3)] == [
        b":1\r\n",
        b":1\r\n",
        b":2\r\n",
    ]


@pytest.mark.parametrize(("version", "reply"), [(7, OK), (8, REUSED)])
def test_sequence_reused_for_another_command_is_an_error_from_format_8_on(version, reply):
    replica = Replica(Log(format=version))
    assert once(replica, "me 1 SET a x") == OK
    assert once(replica, "me 1 SET b x").startswith(reply)
    assert once(replica, "me 1 set a x") == OK
    assert replica.run(words("EXISTS b")) == [b":0\r\n"]


def test_inherited_receipt_answers_its_retry_and_does_not_block_another_command():
    source = Replica(Log())
    once(source, "me 1 INCRBY k:a 5")
    target = inherit(Replica(Log()), source)
    for _ in range(2):
        assert once(target, "me 1 INCRBY k:b 7") == b":7\r\n"
        assert once(target, "me 1 INCRBY k:a 5") == b":5\r\n"
    assert target.run(words("EXISTS k:a")) == [b":0\r\n"]


def test_evicted_receipts_make_only_their_own_key_prefix_indeterminate():
    source = Replica(Log())
    for sequence in range(1, 200):
        once(source, f"me {sequence} INCR old:n")
    target = inherit(Replica(Log()), source)
    assert once(target, "me 1 INCR old:n").startswith(UNKNOWN)
    assert once(target, "me 1 INCR new:n") == b":1\r\n"


def test_floors_are_bounded_and_still_reject_every_old_retry():
    replica = Replica(Log())
    requests = [f"me {sequence} INCR p{sequence}:n" for sequence in range(1, 200)]
    for request in requests:
        once(replica, request)
    assert len(replica.machine.context.clients.receipts(b"me").floors) == MAX_SCOPES
    assert all(once(replica, request).startswith(UNKNOWN) for request in requests[:-64])


def test_client_evicted_by_one_merge_source_gets_indeterminate():
    forgetful, other = (
        Replica(Log(), limits=StoreLimits(replicated=ReplicatedLimits(clients=1))),
        Replica(Log()),
    )
    once(forgetful, "me 1 INCR a")
    once(forgetful, "crowd 1 INCR c")
    once(other, "me 2 INCR b")
    merged = inherit(Replica(Log()), other)
    assert once(merged, "me 3 INCR b") == b":1\r\n"
    inherit(merged, forgetful)
    assert once(merged, "me 1 INCR a").startswith(UNKNOWN)
    assert once(merged, "me 2 INCR b") == b":1\r\n"


def test_answer_without_digest_is_replayed_after_the_upgrade_and_within_its_keyspace():
    replica = Replica(Log(format=7))
    for sequence in range(1, 67):
        once(replica, f"me {sequence} INCR k:n")
    ((_, stored),) = replica.machine.context.clients.records()
    assert len(msgspec.msgpack.decode(stored)) == 3, "older releases must find the bytes they wrote"
    replica.log.format = 8
    assert once(replica, "me 67 INCR k:n") == b":67\r\n"
    for each in (replica, inherit(Replica(Log()), replica)):
        assert [once(each, f"me {sequence} INCR k:n") for sequence in (66, 67)] == [b":66\r\n", b":67\r\n"]
        assert once(each, "me 1 INCR k:n").startswith(UNKNOWN)


def test_answer_without_digest_is_not_replayed_in_another_keyspace():
    source = Replica(Log(format=7))
    once(source, "me 1 SET a x")
    target = inherit(Replica(Log()), source, prefix=b"k:")
    assert once(target, "me 1 SET k:a x").startswith(UNKNOWN)
    assert once(target, "me 2 INCR k:n") == b":1\r\n"


def test_entry_in_format_7_after_one_in_format_8_still_finds_the_receipt():
    replica = Replica(Log())
    once(replica, "me 5 INCR n")
    replica.log.format = 7
    assert once(replica, "me 5 INCR n") == b":1\r\n"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(8))
def test_random_retries_merges_and_restarts_never_repeat_or_fake_a_write(seed):
    draw = random.Random(seed)
    groups = [Replica(Log(), limits=SMALL) for _ in range(2)]
    executed, sent = Counter(), []
    for step in range(200):
        if draw.random() < 0.05:
            groups = [inherit(Replica(Log(), limits=SMALL), *groups) for _ in groups]
            for group in groups:
                group.flush()
                group.sync()
                before = group.machine.digest(), group.machine.stats()["client_answer_bytes"]
                group.crash()
                assert (group.machine.digest(), group.machine.stats()["client_answer_bytes"]) == before
        if not sent or draw.random() < 0.6:
            sequence = 1 + step // 3 + draw.randrange(3)
            sent.append(
                (f"c{step // 25 + draw.randrange(3)} {sequence}", f"{draw.choice('pq')}:{step}", step)
            )
        request, key, amount = draw.choice(sent[-8:])
        group = groups[amount % 2]
        reply = once(group, f"{request} INCRBY {key} {amount}")
        executed[key] += group.run(words(f"DEL {key}")) == [b":1\r\n"]
        assert executed[key] <= 1
        if not reply.startswith((UNKNOWN, REUSED)):
            assert (reply, executed[key]) == (b":%d\r\n" % amount, 1)
    assert executed.total() > 20
