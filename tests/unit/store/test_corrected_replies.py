"""Replies that a format corrects. An older log entry must still do what it did."""

import pytest
from tests.support.replies import parse_reply
from tests.support.state_machines import START_MS, Log, Replica, words

from comity.store.old_formats import WITH_CORRECTED_REPLIES, WITH_STRICT_RANGE_OPTIONS
from comity.store.scripts.effects import encode_effects

STREAM = "XGROUP CREATE x g 0 MKSTREAM; XADD x 1 a 1; XADD x 2 a 1; XADD x 3 a 1"
READ_ONE = "XREADGROUP GROUP g c COUNT 1"
PENDING = "XPENDING x g - + 1"
INFINITE = "ZADD y inf a; ZADD z inf a; ZINTER 2 y z WEIGHTS"

CASES = [
    # The commands, the path to an item of the last reply, and that item before and after.
    ("RPUSH l a b c; SORT l BY nosort DESC LIMIT 0 1", (0,), b"a", b"c"),
    ("RPUSH l a b c; SORT l BY nosort DESC STORE m; LINDEX m 0", (), b"a", b"c"),
    ("RPUSH l 2 1; SORT l BY #", (0,), b"1", b"2"),
    ("RPUSH l 2 1; SORT l BY nosort BY w*", (0,), b"1", b"2"),
    ("RPUSH l 1e400; SORT l STORE m; EXISTS m", (), 1, 0),
    (f"{STREAM}; XCLAIM x g c 0 1 FORCE; {PENDING}", (0, 3), 1, 2),
    (f"{STREAM}; XCLAIM x g c 0 1 FORCE JUSTID; {PENDING}", (0, 3), 0, 1),
    (f"{STREAM}; {READ_ONE} STREAMS x >; XDEL x 1; {READ_ONE} STREAMS x 0; {PENDING}", (0, 3), 2, 1),
    (f"{STREAM}; {READ_ONE} STREAMS x >; XDEL x 1 2; XINFO GROUPS x", (0, 11), 2, None),
    (f"{STREAM}; XGROUP SETID x g 3 ENTRIESREAD 4; XINFO GROUPS x", (0, 11), 0, -1),
    (f"{STREAM}; {READ_ONE} NOACK STREAMS x >; XINFO CONSUMERS x g", (0, 7), 0, -1),
    (f"{STREAM}; XCLAIM x g c 0 1 FORCE RETRYCOUNT -1; XPENDING x g", (0,), 0, 1),
    (f"{STREAM}; XDEL x 1; XSETID x 3 MAXDELETEDID 0; XINFO STREAM x", (9,), b"0-0", b"1-0"),
    ("RPUSH l a; EXPIRE l 100; RPOPLPUSH l l; TTL l", (), -1, 100),
    ("RPUSH l a; LMOVE l l LEFT LEFT; LRANGE l 0 -1", (), [b"a"], [b"a"]),
    ("ZADD y 0.1 a 0 b; ZADD z 1 a; ZINTER 3 y y z WITHSCORES", (1,), b"1.2", b"1.2000000000000002"),
    (f"{INFINITE} 1 0 WITHSCORES", (1,), b"inf", b"0"),
    (f"{INFINITE} 0 1 WITHSCORES", (1,), b"inf", b"inf"),
    (f"{INFINITE} 1 0 AGGREGATE MIN WITHSCORES", (1,), b"0", b"inf"),
    (f"{INFINITE} -1 0 AGGREGATE MAX WITHSCORES", (1,), b"0", b"-inf"),
    ("ZADD z 1e400 a; ZCARD z", (), 1, 0),
    ("ZINCRBY z 1e-400 a; ZCARD z", (), 1, 0),
    (f"ZADD z 1 a; ZADD z 1 b; ZADD z 1 c; ZADD z {'9' * 309} d; ZADD z 1 e; ZCARD z", (), 5, 4),
    ("ZADD z inf a 0e999 b -0.0 c 5e-324 d; ZCARD z", (), 4, 4),
    ("ZADD z 1 a; ZUNIONSTORE y 1 z WEIGHTS 1e400; ZCARD y", (), 1, 0),
    ("ZADD z 1 a; ZREMRANGEBYSCORE z ( 1e400; ZCARD z", (), 1, 0),
    ("HSCAN missing 0 COUNT 0", (), "ERR", [b"0", []]),
    ("SADD s a; LCS s s", (), "WRONGTYPE", "ERR"),
]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_corrected", [False, True])
@pytest.mark.parametrize(("commands", "path", "before", "after"), CASES, ids=lambda each: str(each)[-40:])
def test_reply_is_corrected_from_format_10(commands, path, before, after, is_corrected):
    replica = Replica(Log(format=WITH_CORRECTED_REPLIES - (not is_corrected)))
    found = parse_reply(replica.run(*map(words, commands.split("; ")))[-1])
    for position in path:
        found = found[position]
    if isinstance(found, Exception):
        found = str(found).split()[0]
    assert found == (after if is_corrected else before)


def test_score_that_a_script_stored_in_format_9_is_committed_in_format_10():
    replica = Replica(Log(format=WITH_CORRECTED_REPLIES))
    replica.run(encode_effects([], [words("ZADD z 1e400 a")], START_MS))
    assert replica.run(words("ZSCORE z a")) == [b"$3\r\ninf\r\n"]


@pytest.mark.parametrize("name", ["ZREVRANGE", "ZREVRANGEBYSCORE", "ZREVRANGEBYLEX"])
def test_word_reversed_is_accepted_only_in_an_older_entry(name):
    commands = words("ZADD z 0 a 0 b"), words(f"{name} z + - REVERSED")
    old, new = (Replica(Log(format=WITH_STRICT_RANGE_OPTIONS - step)).run(*commands)[-1] for step in (1, 0))
    assert (parse_reply(old), new) == ([b"b", b"a"], b"-ERR syntax error\r\n")
