"""Each constant of `old_formats` keeps a small log's result as the format before it had it.

The old results were taken from commits that wrote those formats; `tests/releases/fixtures/README.md` lists
them. Never change one: a replica that replays the log late would differ from the others. A command that such
a commit did not know has only its error code here.
"""

from collections.abc import Callable
from typing import NamedTuple

import msgspec
import pytest
from msgspec.msgpack import encode
from msgspec.structs import replace
from tests.support.state_machines import START_MS, Log, words

from comity.keyspaces import spared
from comity.keyspaces.catalogue import Catalogue, at_floor
from comity.store import old_formats
from comity.store.engines.memory import MemoryEngine
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.machine.byzantine_machine import ByzantineStateMachine
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import LOCKED, decode_batch
from comity.store.persistence.meta import EMPTY, encode_meta
from comity.store.search.activation import configure_command
from comity.store.search.create_syntax import parse_definition
from comity.store.state.change_feed import UNWATCHED

PROBE_KEY = "p-493e7.comity-probe-5d1c9a7e40b3f862"


def payloads(entries, format_):
    """Each entry is one command. A number sets the leader's clock, in ms from the start."""
    log = Log()
    for entry in entries:
        if isinstance(entry, int):
            log.now_ms = START_MS + entry
            continue
        batch = log.batch([words(entry) if isinstance(entry, str) else entry])
        yield encode((log.now_ms, [batch]) if format_ == 7 else (log.now_ms, [batch], format_))


def applied(log, limits):
    """Return the last reply to a log, and the digest of the state."""
    machine = StateMachine(1, MemoryEngine(), StoreLimits(replicated=ReplicatedLimits(**limits)))
    *_, answers = [machine.apply(index, 1, payload) for index, payload in enumerate(log, 1)]
    replies = answers[0].replies if answers else [b"(no answer)"]
    return b"(locked)" if replies is LOCKED else replies[0], machine.digest().hex().encode()


def reply(*entries, **limits):
    return lambda format_: applied(payloads(entries, format_), limits)[0]


def digest(*entries):
    return lambda format_: applied(payloads(entries, format_), {})[1]


def meta_fields(format_):
    return b"%d fields" % len(msgspec.msgpack.decode(encode_meta(replace(EMPTY, version=format_))))


def replies_kept_for_another_node(format_):
    machine = StateMachine(1, MemoryEngine(), answers_for=(2, 1))
    machine.apply(1, 1, *payloads(["SET k v"], format_))
    return b"%d replies" % len(machine.recent_replies(1)[1])


def byzantine_reply(*entries):
    def run(format_):
        machine = ByzantineStateMachine(1, MemoryEngine(), StoreLimits(), (1, 1), UNWATCHED)
        batch = Log().batch([words(each) if isinstance(each, str) else each for each in entries])
        return machine.apply_block(1, 1, START_MS, [decode_batch(batch)], format_)[0].replies[-1]

    return run


def encoded(commands):
    return encode([words(each) if isinstance(each, str) else each for each in commands])


def exec_(*commands, watches=()):
    return [b"EXEC", encode(watches), encoded(commands)]


def effects(*commands, reads=(), run_ms=START_MS):
    return [b"COMITY.EFFECTS", encode(reads), encoded(commands), b"%d" % run_ms]


def prepare(*commands, watches=(), name=b"COMITY.PREPARE"):
    return [name, encode(((1, 1, 1), [1])), b"0", encode(watches), encoded(commands)]


def indexes(count, keeps_statistics=False):
    """Return the command that creates indexes, by default as format 10 defined them."""
    parsed = parse_definition(0, words("FT.CREATE i SCHEMA f TEXT"))
    definition = replace(parsed, keeps_statistics=keeps_statistics)
    return configure_command(1, [replace(definition, number=number) for number in range(count)])


def future_delivery(format_):
    """Claim an entry that a server whose clock is ahead has delivered."""
    stream = ("XADD s 1 f v", "XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >", "DUMP s")
    dump = reply(5000, *stream)(7).partition(b"\r\n")[2][:-2]
    return reply([b"RESTORE", b"s", b"0", dump], "XCLAIM s g d 0 1 JUSTID")(format_)


def mark_of_a_keyspace(format_):
    return spared.mark_of(at_floor(Catalogue(format=format_)), "named").encode()


def numbered(template, count):
    return [template.format(number) for number in range(count)]


INDEX = indexes(1)
LIST_ALL = [b"COMITY.LIST", b"100", b"0", encode((b"*", START_MS))]
WITH_ID = prepare("COMITY.ONCE c", "SET k v")
RECEIPT = [b"COMITY.RECEIPT", encode((b"c", b"digest")), b"2", b"*1\r\n+OK\r\n"]
KEEP = [b"COMITY.KEEP", b"c", b"2", encode([b"+KEPT\r\n"])]
DELETE_DOCUMENTS = [b"COMITY.DELETEDOCS", encode((0, b"", (), 0))]
LAST_COARSE_CURSOR = 1 << 46 | (1 << 38) - 1
MANY_KEYS = " ".join(numbered("k{}", 9000))


class Row(NamedTuple):
    format: int
    run: Callable[[int], bytes]
    old: bytes
    """The start of the result in the format before."""


ROWS = {
    "WITH_COLLECTIONS": Row(3, meta_fields, b"14 fields"),
    "WITH_SHARDS": Row(4, meta_fields, b"15 fields"),
    "WITH_TRANSACTIONS": Row(5, meta_fields, b"16 fields"),
    "WITH_ENGINES": Row(7, reply("SET k v"), b"(no answer)"),
    "WITH_ENTRY_FORMATS": Row(8, reply("CLIENT ONCE c 1 SET k v", "CLIENT ONCE c 1 INCR n"), b"+OK\r\n"),
    "WITH_CORRECTED_PARSING": Row(9, reply([b"HSET", b"h", b"f", b""], "HINCRBY h f 1"), b":1\r\n"),
    "WITH_GEO_POLYGONS": Row(
        9, reply("GEOADD g 1 1 m", "GEOSEARCHSTORE t g BYPOLYGON 3 0 0 3 0 0 3"), b"-ERR syntax error\r\n"
    ),
    "WITH_GROUP_LOCKS": Row(9, reply(prepare("DBSIZE"), "SET k v"), b"+OK\r\n"),
    "WITH_HIDDEN_PROBE_KEYS": Row(9, reply(f"SET {PROBE_KEY} v PX 9", "CLIENT ONCE c 1 DBSIZE"), b":1\r\n"),
    "WITH_INTERNAL_ARITY_ERRORS": Row(9, reply(exec_("COMITY.KEEP", "SET k v"), "EXISTS k"), b":0\r\n"),
    "WITH_LARGE_REQUESTS": Row(
        9,
        reply(exec_(*["SETRANGE a 99 x"] * 2, *["GET b"] * 9997, "COPY a c"), "EXISTS c", made_per_entry=9),
        b":0\r\n",
    ),
    "WITH_LONG_SCRIPTS": Row(
        9, reply(effects("SET k a", "APPEND k bc"), "STRLEN k", string_bytes=2), b":1\r\n"
    ),
    "WITH_NONNEGATIVE_IDLE_TIMES": Row(9, future_delivery, b"*0\r\n"),
    "WITH_PARSED_STREAM_KEYS": Row(
        9, reply(prepare("SET s v"), "XREADGROUP GROUP streams c STREAMS s >"), b"-NOGROUP"
    ),
    "WITH_REDIS_8_COMMANDS": Row(9, reply("SET k a", "SET k b IFEQ a"), b"-ERR syntax error\r\n"),
    "WITH_REDIS_8_RDB_TYPES": Row(
        9,
        reply("HSET h f v", "HPEXPIRE h 9 FIELDS 1 f", "DUMP h"),
        b"$16\r\n\x04\x01\x01f\x01v\t\x00}\x00\x12\x9a\xe5\x00mM\r\n",
    ),
    "WITH_RUN_FORMATS": Row(9, reply(prepare("SET k v", watches=[(b"", 0, -2)])), b"-CHANGED\r\n"),
    "WITH_SCRIPT_CLOCKS": Row(9, reply(effects("SET k v", run_ms=START_MS + 1)), b"+OK\r\n"),
    "WITH_SHORT_CURSORS": Row(
        9,
        reply(f"SADD s {' '.join(numbered('m{}', 200))}", "CLIENT ONCE c 1 SSCAN s 0 COUNT 1"),
        b"*2\r\n$17\r\n99603480555955614\r\n*1\r\n$3\r\nm69\r\n",
    ),
    "WITH_SPARSE_HYPERLOGLOGS": Row(9, reply("PFADD k a", "STRLEN k"), b":12304\r\n"),
    "WITH_BLOOM_FILTERS": Row(10, reply("BF.ADD k a", "EXISTS k"), b":0\r\n"),
    "WITH_CHANGE_FEED": Row(10, reply([b"COMITY.RECORD", encode((1, 1, 9000, 9000))]), b"-ERR"),
    "WITH_CHARTER_FORMATS": Row(10, byzantine_reply(exec_(KEEP)), b"*1\r\n+OK\r\n"),
    "WITH_CORRECTED_REPLIES": Row(
        10, reply("RPUSH l a", "PEXPIRE l 9", "RPOPLPUSH l l", "PTTL l"), b":-1\r\n"
    ),
    "WITH_EXACT_WATCHES": Row(
        10, reply("SET a v", "FLUSHALL", exec_("SET k v", watches=[(b"k", 0, 0)])), b"*-1\r\n"
    ),
    "WITH_INSERTION_ORDER": Row(
        10, reply("HSET h a 1 b 2 c 3", "HKEYS h"), b"*3\r\n$1\r\nb\r\n$1\r\nc\r\n$1\r\na\r\n"
    ),
    "WITH_JSON": Row(10, reply("JSON.SET k $ 1", "EXISTS k"), b":0\r\n"),
    "WITH_LARGE_COLLECTIONS": Row(10, reply("SADD s a", "SRANDMEMBER s -100001"), b"-ERR"),
    "WITH_PAGED_STRINGS": Row(10, digest("SETRANGE k 999999 x", "APPEND k y"), b"32f3cf7ed838f092"),
    "WITH_SEARCH": Row(10, reply(INDEX), b"-ERR"),
    "WITH_SHORT_BACKLENS": Row(10, reply(f"XADD s 1 f {'x' * 16378}", "DUMP s"), b"$16457"),
    "WITH_VALIDATED_LISTINGS": Row(
        10, reply(effects("SET k v", reads=[(encode((None, START_MS)), 0, -3)])), b"*-1\r\n"
    ),
    "WITH_WHOLE_REQUESTS": Row(
        10, reply(exec_("SETRANGE a 99 x", "COPY a b"), "EXISTS b", made_per_entry=9), b":0\r\n"
    ),
    "WITH_FULL_TEXT": Row(11, reply('JSON.SET k $ ["a"]', 'JSON.DEL k $[?(@=~"a")]'), b"-ERR"),
    "WITH_INDEXING_LIMITS": Row(
        11, reply(indexes(11), exec_([b"HSET", b"k", b"f", b" " * 10**6]), "EXISTS k"), b":1\r\n"
    ),
    "WITH_PACED_CLEANUP": Row(
        11, reply(*numbered("SET k{} v PX 1", 3), 9, "GET k", 99, "DBSIZE", reclaimed_per_entry=1), b":1\r\n"
    ),
    "WITH_RECORD_BLOCKS": Row(11, reply("COMITY.RESTORE STRINGS k 0 v", "EXISTS k"), b":0\r\n"),
    "WITH_SNAPSHOT_REPLIES": Row(11, replies_kept_for_another_node, b"0 replies"),
    "WITH_TICKETS": Row(11, reply("COMITY.SETTLE channel 1"), b"-ERR"),
    "WITH_UNINDEXED_HIDDEN_KEYS": Row(11, digest(INDEX, f"HSET {PROBE_KEY} f x"), b"7dbf6b506da3ac48"),
    "WITH_BACKEND_TRANSACTIONS": Row(
        12, reply(prepare("SET k v", name=b"COMITY.COMMIT"), "EXISTS k"), b":0\r\n"
    ),
    "WITH_DEFERRED_INDEXING": Row(
        12, digest(INDEX, f"HSET k f {','.join(numbered('w{}', 4000))}"), b"ebbbdce493cb6155"
    ),
    "WITH_KEY_SET_STAMPS": Row(12, reply("SET k v", LIST_ALL), b"$22\r\n"),
    "WITH_MERGED_FLUSHES": Row(13, reply("COMITY.MARKERS"), b"-ERR"),
    "WITH_GATEWAYS": Row(14, reply("COMITY.DROPREPLIES"), b"-ERR"),
    "WITH_LOCKED_EXPIRY": Row(14, reply("SET k v PX 1", 9, LIST_ALL, reclaimed_per_entry=0), b"$31\r\n"),
    "WITH_TRANSACTION_SESSIONS": Row(14, reply(WITH_ID, KEEP, WITH_ID), b"$10\r\n\x91\xc4\x07+KEPT\r\n\r\n"),
    "WITH_JOINED_REPLIES": Row(
        15, reply([*KEEP, encode((b"digest", [0]))], prepare("SET k v", RECEIPT)), b"-TOLD INDETERMINATE"
    ),
    "WITH_PASSED_TIMES": Row(15, reply(900_000, "SET a v", 0, f"SET k v PXAT {START_MS + 9000}"), b"+OK\r\n"),
    "WITH_FEED_DIGESTS": Row(
        16, digest([b"COMITY.RECORD", encode((1, 1, 9000, 9000))], "SET k v"), b"a3dcbfdb514727cc"
    ),
    "WITH_INDEXING_WINDOWS": Row(
        16,
        digest(f"MSET {MANY_KEYS.replace(' ', ' v ')} v kept v", f"DEL {MANY_KEYS}", INDEX),
        b"4c52fa1f50134d07",
    ),
    "WITH_ABORTING_LIMITS": Row(17, reply(exec_("INCR n", "SETRANGE k 200000000 x")), b"*2\r\n:1\r\n-ERR"),
    "WITH_BIT_LIMIT_ERROR": Row(17, reply("GETBIT k 4000000000"), b"-ERR bit offset"),
    "WITH_CURSOR_ORDERS": Row(17, reply("SET k v", f"SCAN {LAST_COARSE_CURSOR}"), b"*2\r\n$1\r\n0\r\n*1\r\n"),
    "WITH_IDLE_TIME_ERROR": Row(17, reply("SET k v", "OBJECT IDLETIME k"), b":0\r\n"),
    "WITH_LEASE_TTLS": Row(17, reply("COMITY.LEASE k"), b"-ERR"),
    "WITH_OVERSIZED_DOCUMENTS": Row(17, reply(INDEX, DELETE_DOCUMENTS), b"$3\r\n\x92\x00\xc0"),
    "WITH_POSTINGS": Row(17, digest(indexes(1, keeps_statistics=True), "HSET k f word"), b"2b6a12305d16fbfb"),
    "WITH_REPORTED_EVENTS": Row(17, reply([b"COMITY.REPORT", encode([])]), b"-ERR"),
    "WITH_REVISIONED_MAPS": Row(17, reply("REV.OPEN map cluster 0"), b"-ERR"),
    "WITH_SEARCH_SNAPSHOTS": Row(17, reply("COMITY.UNSTAMP name"), b"-ERR"),
    "WITH_SPARED_KEYSPACES": Row(17, mark_of_a_keyspace, b"all"),
    "WITH_STRICT_RANGE_OPTIONS": Row(17, reply("ZADD z 0 a", "ZREVRANGE z + - REVERSED"), b"*1\r\n$1\r\na"),
    "WITH_VALIDATED_COUNTS": Row(17, reply("COMITY.COUNT 0"), b"-ERR"),
}


def test_every_constant_has_a_row_with_its_number():
    constants = {name: value for name, value in vars(old_formats).items() if name.isupper()}
    assert constants == {name: row.format for name, row in ROWS.items()}


@pytest.mark.parametrize("name", ROWS)
def test_log_has_its_old_result_before_the_format_and_another_from_then_on(name):
    format_, run, old = ROWS[name]
    assert run(format_ - 1)[: len(old)] == old
    assert not run(format_).startswith(old)
