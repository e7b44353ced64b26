"""Limits on what a short command on a collection may produce are deterministic and lose no data."""

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.store.commands.excerpts import encode_fetch
from comity.store.engines.memory import MemoryEngine
from comity.store.limits import ELEMENTS_SETTING, ReplicatedLimits, StoreLimits
from comity.store.machine.state_machine import StateMachine
from comity.store.rdb.listpack import encode_listpack
from comity.store.rdb.payloads import with_footer
from comity.store.rdb.writing import length, string

MEGABYTE = b"x" * (1 << 20)


def filled(key: str, count: int, command: str = "SADD") -> Replica:
    replica = Replica(Log())
    step = 5000
    for start in range(0, count, step):
        members = [b"%d" % number for number in range(start, min(count, start + step))]
        pairs = [part for member in members for part in (member, member)] if command == "ZADD" else members
        replica.run([command.encode(), key.encode(), *pairs])
    return replica


def test_logged_random_reads_do_not_make_replicas_diverge() -> None:
    log = Log()
    machines = [StateMachine(1, MemoryEngine(), answers_for=(node, 1)) for node in (1, 2)]
    log.commands([b"SADD", b"s", *[b"%d" % number for number in range(200)]])
    log.commands(words("SRANDMEMBER s 5"), words("SPOP s 3"), words("SINTERCARD 1 s"), words("SPOP s"))
    for machine in machines:
        for index, (_, payload) in enumerate(log.entries, 1):
            machine.apply(index, 1, payload)
    assert machines[0].digest() == machines[1].digest()


@pytest.mark.slow
@pytest.mark.parametrize("command", ["LPOP l 140", "RPOP l 140", "LMPOP 1 l LEFT COUNT 140"])
def test_pop_with_oversized_reply_is_rejected_and_removes_nothing(command: str) -> None:
    replica = Replica(Log())
    for _ in range(14):
        replica.run([b"RPUSH", b"l", *[MEGABYTE] * 10])
    (reply,) = replica.run(words(command))
    assert reply.startswith(b"-ERR the answer would have more than")
    assert replica.run(words("LLEN l")) == [b":140\r\n"]


def test_sort_store_with_oversized_result_is_rejected() -> None:
    replica = Replica(Log())
    replica.run([b"RPUSH", b"l", *[b"%d" % number for number in range(1000)]], [b"SET", b"ba", MEGABYTE])
    replica.run([b"DEL", b"l"], [b"RPUSH", b"l", *[b"a"] * 1000])
    (reply,) = replica.run(words("SORT l BY nosort GET b* STORE d"))
    assert reply.startswith(b"-ERR this would make more than")
    assert replica.run(words("EXISTS d")) == [b":0\r\n"]


@pytest.mark.slow
def test_copy_counts_full_value_size_against_entry_budget() -> None:
    replica = filled("s", 60_000)
    replies = replica.run(*[words(f"COPY s c{number}") for number in range(10)])
    assert 4 <= len(replies) < 10
    assert set(replies) == {b":1\r\n"}


def test_client_once_works_with_set_algebra() -> None:
    replica = filled("a", 10)
    request = words("CLIENT ONCE x 1 SUNIONSTORE d a b")
    replies = replica.run(request, request)
    assert replies == [b":10\r\n"] * 2


@pytest.mark.parametrize("command", ["GEOPOS z a", "GEODIST z a a", "GEORADIUSBYMEMBER z a 1 km"])
def test_geo_command_on_infinite_score_causes_no_internal_error(command: str) -> None:
    replica = Replica(Log())
    replica.run(words("ZADD z inf a"))
    (reply,) = replica.run(words(command))
    assert b"nobody expected" not in reply
    assert replica.machine.command_exception_count == 0


def test_spop_of_most_members_keeps_the_rest_and_the_ttl() -> None:
    replica = filled("s", 3000)
    replica.run(words("EXPIRE s 100"))
    (reply,) = replica.run(words("SPOP s 2990"))
    assert reply.startswith(b"*2990\r\n")
    assert replica.run(words("SCARD s"), words("TTL s")) == [b":10\r\n", b":100\r\n"]


def test_lset_with_longer_elements_counts_toward_dirty_bytes() -> None:
    replica = Replica(Log(), limits=StoreLimits(replicated=ReplicatedLimits(node_entries=4)))
    replica.run([b"RPUSH", b"l", *[b"a"] * 100])
    replica.flush()
    for place in range(0, 100, 2):
        replica.run([b"LSET", b"l", b"%d" % place, b"x" * 10_000])
    assert replica.machine.dirty_bytes() > 450_000


@pytest.mark.slow
def test_negative_count_is_limited_like_other_elements_from_format_10() -> None:
    for entry_format, is_accepted in ((9, False), (10, True)):
        replica = Replica(Log(format=entry_format))
        _, reply, rejection = replica.run(
            *map(words, ["SADD s a", "SRANDMEMBER s -100001", "SRANDMEMBER s -5000001"])
        )
        assert reply.startswith(b"*100001\r\n") == is_accepted
        assert rejection.startswith(b"-ERR value is out of range")


@pytest.mark.parametrize("rdb_type", [1, 2, 4, 5])
def test_restore_rejects_too_many_elements_before_it_reads_them(rdb_type: int) -> None:
    payload = with_footer(bytes([rdb_type, 20]) + b"\xff" * 40)
    for max_elements, error in ((19, b"-ERR more than 19 elements"), (20, b"-ERR Bad data format")):
        (reply,) = Replica(Log(max_elements=max_elements)).run([b"RESTORE", b"k", b"0", payload])
        assert reply.startswith(error)


def test_restore_of_a_stream_with_too_many_entries_has_no_effect() -> None:
    replica = Replica(Log())
    *_, dump = replica.run(*[words("XADD x * f v")] * 20, words("DUMP x"))
    replica.log.max_elements = 19
    reply, exists = replica.run([b"RESTORE", b"k", b"0", dump.partition(b"\r\n")[2][:-2]], words("EXISTS k"))
    assert reply.startswith(b"-ERR more than 19 elements")
    assert exists == b":0\r\n"


def compressed_listpack(count: int, element: bytes = b"\1\1", declared: int = 0xFFFF) -> bytes:
    """Return an LZF string of a listpack that has one encoded element `1 + 100 * count` times."""
    head = bytes(4) + declared.to_bytes(2, "little") + element
    repeats = bytes([0xE0, 100 - 9, len(element) - 1]) * (count * len(element))
    data = bytes([len(head) - 1]) + head + repeats + b"\0\xff"
    return b"\xc3" + length(len(data)) + length(len(head) + 100 * count * len(element) + 1) + data


def restore(replica: Replica, body: bytes) -> bytes:
    return replica.run([b"RESTORE", b"k", b"0", with_footer(body), b"REPLACE"])[0]


def test_restore_counts_a_list_by_the_headers_of_its_nodes() -> None:
    nodes = [b"\2" + compressed_listpack(1, declared=101), b"\1" + string(b"plain")]
    body = b"\x12\3" + b"".join(nodes) + b"\2" + string(encode_listpack([1, 2]))
    assert restore(Replica(Log(max_elements=104)), body) == b"+OK\r\n"
    malformed = body[:-1] + b"\xf5"
    assert restore(Replica(Log(max_elements=104)), malformed) == b"-ERR Bad data format\r\n"
    assert restore(Replica(Log(max_elements=103)), malformed).startswith(b"-ERR more than 103 elements")


def test_restore_counts_a_stream_before_it_decodes_the_entries() -> None:
    body = b"\x15\1" + string(bytes(16)) + compressed_listpack(1, b"\xf5") + length(20)
    assert restore(Replica(Log(max_elements=19)), body).startswith(b"-ERR more than 19 elements")
    assert restore(Replica(Log(max_elements=20)), body) == b"-ERR Bad data format\r\n"


@pytest.mark.parametrize("head", [b"\x10", b"\x11", b"\x14", b"\x12\1\2"])
def test_restore_stops_decoding_a_container_at_the_limit(head: bytes) -> None:
    malformed = head + compressed_listpack(100, declared=0)[:-1] + b"\xf5"
    assert restore(Replica(Log(max_elements=1000)), malformed).startswith(b"-ERR more than 1000 elements")
    assert restore(Replica(Log(format=9)), malformed) == b"-ERR Bad data format\r\n"


def test_restore_stops_decoding_at_the_limit_on_bytes() -> None:
    replica = Replica(Log(), limits=StoreLimits(replicated=ReplicatedLimits(answer_bytes=10_000)))
    malformed = b"\x12\1\2" + compressed_listpack(50, b"\x8a0123456789\x0b", 0)[:-1] + b"\xf5"
    assert restore(replica, malformed).startswith(b"-ERR this would make more than 20000 bytes")


@pytest.mark.parametrize("entry_format", [9, 10])
def test_restore_reports_progress_while_it_decodes(entry_format: int) -> None:
    replica, reports = Replica(Log(format=entry_format)), []
    replica.machine.on_progress = reports.append
    malformed = b"\x12\1\2" + compressed_listpack(150, declared=0)[:-1] + b"\xf5"
    assert restore(replica, malformed) == b"-ERR Bad data format\r\n"
    assert reports


def test_fetch_is_limited_by_the_size_of_its_reply_and_by_its_elements() -> None:
    replica = Replica(Log())
    replica.run([b"SADD", b"s", *[b"%05d" % number for number in range(2000)]])
    small, enough = (encode_fetch(size, 0, {b"s": None}) for size in (30_000, 45_000))
    rejection, reply = replica.machine.read([small, enough], 2)
    assert rejection.startswith(b"-ERR 's' makes it more than")
    assert 30_000 < len(reply) < 45_000
    replica.machine.context.encoding_limits = {ELEMENTS_SETTING: 1999}
    assert replica.machine.read([enough], 2)[0].startswith(b"-ERR more than 1999 elements")
