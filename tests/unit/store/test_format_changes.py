"""Speculative runs whose writes are committed in a log entry of another format."""

import msgspec
import pytest
from tests.support.state_machines import START_MS, Log, Replica, words

from comity.formats.versions import SUPPORTED
from comity.store.commands.two_phase import CHANGED, encode_decide, encode_prepare
from comity.store.old_formats import WITH_ENTRY_FORMATS, WITH_RUN_FORMATS
from comity.store.payloads.batches import LOCKED
from comity.store.scripts.effects import encode_effects, ignores_maxmemory, with_format_check

OLD, NEW = WITH_ENTRY_FORMATS, WITH_RUN_FORMATS
RUN_FORMATS = range(WITH_RUN_FORMATS, SUPPORTED.newest + 1)
TXN = (1, 1, 1)
DECIDE = encode_decide(TXN, [7], True, 0)


def prepare(command, watches=()):
    return encode_prepare(TXN, [7], 0, watches, [words(command)])


@pytest.mark.parametrize(("before", "after"), [(OLD, NEW), (NEW, OLD)])
def test_repeated_prepare_and_decision_in_another_format_agree_with_the_vote(before, after):
    replica, request = Replica(Log(format=before)), prepare("HSETEX h FIELDS 1 f v")
    (vote,) = replica.run(request)
    replica.flush()
    replica.sync()
    replica.crash()
    replica.log.format = after
    assert replica.run(request) == [vote]
    replica.run(DECIDE)
    assert replica.run(words("HLEN h"))[0] == b":%d\r\n" % (before == NEW)


def test_vote_before_format_9_is_stored_without_a_format():
    replica = Replica(Log(format=OLD))
    replica.run(prepare("SET k v"))
    assert replica.machine.context.txns.votes[TXN].effects == [words("SET k v")]


@pytest.mark.parametrize("entry_format", [OLD, NEW])
def test_prepare_of_a_run_in_format_9_fails_only_in_an_older_entry(entry_format):
    (vote,) = Replica(Log(format=entry_format)).run(prepare("SET k v", with_format_check([], NEW)))
    assert (vote == CHANGED) == (entry_format == OLD)


@pytest.mark.parametrize("entry_format", RUN_FORMATS)
@pytest.mark.parametrize("run_format", RUN_FORMATS)
def test_commit_of_a_run_fails_only_in_an_entry_of_an_older_format(run_format, entry_format):
    reads = with_format_check([], run_format)
    effects = encode_effects(reads, [words("SET other v")], START_MS)
    reply, vote = Replica(Log(format=entry_format)).run(effects, prepare("SET k v", reads))
    assert (reply != b"+OK\r\n") == (vote == CHANGED) == (entry_format < run_format)


@pytest.mark.parametrize(("run_format", "check"), [(9, -2), (10, -5), (11, -6), (12, -7)])
def test_format_check_is_logged_as_released_versions_expect_it(run_format, check):
    assert with_format_check([], run_format) == [(b"", 0, check)]


@pytest.mark.parametrize("ignores", [False, True])
@pytest.mark.parametrize("run_format", RUN_FORMATS)
def test_format_check_says_whether_a_run_ignores_maxmemory(run_format, ignores):
    assert ignores_maxmemory(msgspec.msgpack.encode(with_format_check([], run_format, ignores))) == ignores


@pytest.mark.parametrize("name", ["HINCRBY", "HINCRBYFLOAT"])
@pytest.mark.parametrize("is_prepared", [False, True])
def test_increment_of_an_empty_field_in_format_8_is_committed_in_format_9(name, is_prepared):
    replica, increment = Replica(Log(format=OLD)), f"{name} h f 2"
    replica.run([b"HSET", b"h", b"f", b"", b"g", b""])
    if is_prepared:
        replica.run(prepare(increment))
    replica.log.format = NEW
    replica.run(DECIDE if is_prepared else encode_effects([], [words(increment)], START_MS))
    value, rejection = replica.run(words("HGET h f"), words(f"{name} h g 2"))
    assert value == b"$1\r\n2\r\n"
    assert rejection.startswith(b"-ERR")


@pytest.mark.parametrize("entry_format", [OLD, NEW])
def test_group_named_streams_waits_for_the_lock_on_its_key_only_from_format_9(entry_format):
    replica = Replica(Log(format=entry_format))
    replica.run(prepare("XADD x 1 f v"))
    assert (replica.run(words("XREADGROUP GROUP streams c STREAMS x >")) == LOCKED) == (entry_format == NEW)


@pytest.mark.parametrize("entry_format", [13, 14])
@pytest.mark.parametrize("read", ["HGET h f", "KEYS *"])
@pytest.mark.parametrize("expire", ["PEXPIRE h 5000", "HPEXPIRE h 5000 FIELDS 1 f"])
def test_shared_lock_on_expired_data_rejects_logged_reads_from_format_14(expire, read, entry_format):
    replica = Replica(Log(format=entry_format))
    replica.run(words("HSET h f v"), words(expire))
    replica.run(prepare("HGET h f"))
    replica.flush()
    replica.sync()
    replica.crash()
    replica.log.now_ms += 5000
    (vote,) = replica.run(encode_prepare((2, 1, 1), [7], 0, [], [words(read)]))
    assert vote.startswith(b"-LOCKED") == (replica.run(words(read)) == LOCKED) == (entry_format == 14)
