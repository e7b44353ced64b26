"""Commands and options from Valkey 9 and Redis 8: their replies, their format version, and other modes."""

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_reply
from tests.support.state_machines import Log, Replica, words

from comity.security.rights import READS, key_accesses_of
from comity.store.command_table import TABLE
from comity.store.old_formats import WITH_ENTRY_FORMATS, WITH_REDIS_8_COMMANDS

SETUP = (
    "SET s x|SET t y|HSET h f 1|ZADD z 5 a|GEOADD o 1 1 a|PFADD p|XADD x 1 f v|XADD x 2 f v|XADD x 3 f v|"
    "XGROUP CREATE x g 0|XREADGROUP GROUP g c COUNT 2 STREAMS x >|XACK x g 2"
)
FIELDS = [b"f", b"v"]
REPLIES = {
    "DIGEST s": [b"eaf06c6480b2cd11"],
    "SET s 1 IFDEQ EAF06C6480B2CD11|SET s 2 IFNE 1|SET s 3 IFEQ 1 GET|GET s": [b"OK", None, b"1", b"3"],
    "DELEX s IFNE x|DELEX s IFDNE 0000000000000000|DELIFEQ t y|EXISTS s t": [0, 1, 1, 0],
    "MSETEX 2 a 1 s 2 NX|MSETEX 2 a 1 s 2 PX 50|PTTL s": [0, 1, 50],
    "INCREX n BYINT 5 UBOUND 3|INCREX n BYINT 5 UBOUND 3 SATURATE PX 9|PTTL n": [[0, 0], [3, 3], 9],
    "INCREX n BYFLOAT 1.5 PX 9|INCREX n BYFLOAT 1 LBOUND 4 SATURATE PX 99 ENX|PTTL n": [
        [b"1.5", b"1.5"],
        [b"4", b"2.5"],
        9,
    ],
    "HSETEX h PX 9 FIELDS 1 g 2|HGETEX h PX 7 FIELDS 1 f|HPTTL h FIELDS 2 f g": [1, [b"1"], [7, 9]],
    "HGETDEL h FIELDS 2 f f|EXISTS h": [[b"1", None], 0],
    "BITOP DIFF d t s|GET d|BITOP DIFF1 d t s|GET d": [1, b"\1", 1, b"\0"],
    "BITOP ANDOR d t s|GET d|BITOP ONE d t s s|GET d": [1, b"x", 1, b"\1"],
    "ZUNION 2 z z WEIGHTS 2 3 AGGREGATE COUNT WITHSCORES": [[b"a", b"5"]],
    "ZINTER 2 z z AGGREGATE COUNT WITHSCORES": [[b"a", b"2"]],
    "GEOSEARCH o BYPOLYGON 3 0 0 4 0 2 4 WITHDIST": [[[b"a", b"117231.4063"]]],
    "XDELEX x ACKED IDS 3 1 2 3|XDELEX x DELREF IDS 2 1 2|XACK x g 1": [[2, 1, 2], [1, -1], 0],
    "XACKDEL x g IDS 2 1 3|XLEN x": [[1, -1], 2],
    "XTRIM x MAXLEN 0 ACKED|XRANGE x - 2": [1, [[b"1-0", FIELDS]]],
    "XADD x DELREF MAXLEN 1 4 f v|XLEN x|XACK x g 1": [b"4-0", 1, 0],
    "XREADGROUP GROUP g d CLAIM 10 STREAMS x >": [
        [[b"x", [[b"1-0", FIELDS, 10, 1], [b"3-0", FIELDS, 0, 0]]]]
    ],
    "XREADGROUP GROUP g d CLAIM 0 COUNT 1 STREAMS x >|XPENDING x g - + 9": [
        [[b"x", [[b"1-0", FIELDS, 10, 1]]]],
        [[b"1-0", b"d", 0, 2]],
    ],
    "XREADGROUP GROUP g d CLAIM 11 STREAMS x >": [[[b"x", [[b"3-0", FIELDS, 0, 0]]]]],
    "PFDEBUG ENCODING p|PFDEBUG TODENSE p|STRLEN p": [b"sparse", 1, 12304],
    "BLPOP l 0x10": [None],
}


def prepared(cluster_format):
    replica = Replica(Log(format=cluster_format))
    replica.run(*map(words, SETUP.split("|")))
    replica.log.now_ms += 10
    return replica


@pytest.mark.parametrize("commands", REPLIES)
def test_newer_command_has_the_reply_of_redis(commands):
    replies = prepared(WITH_REDIS_8_COMMANDS).run(*map(words, commands.split("|")))
    assert [parse_reply(reply) for reply in replies] == REPLIES[commands]


@pytest.mark.parametrize("commands", REPLIES)
def test_newer_command_in_an_entry_of_format_8_fails_and_changes_nothing(commands):
    replica, untouched = prepared(WITH_ENTRY_FORMATS), prepared(WITH_ENTRY_FORMATS)
    assert replica.run(words(commands.split("|")[0]))[0].startswith(b"-ERR")
    untouched.run(words("GET s"))
    assert replica.machine.digest() == untouched.machine.digest()


@pytest.mark.parametrize("name", ["HINCRBY", "HINCRBYFLOAT"])
@pytest.mark.parametrize("cluster_format", [WITH_ENTRY_FORMATS, WITH_REDIS_8_COMMANDS])
def test_increment_rejects_an_empty_field_from_format_9(name, cluster_format):
    replies = Replica(Log(format=cluster_format)).run([b"HSET", b"h", b"f", b""], words(f"{name} h f 1"))
    assert replies[1].startswith(b"-ERR hash value is not") == (cluster_format == WITH_REDIS_8_COMMANDS)


@pytest.mark.parametrize(
    ("cluster_format", "size"), [(WITH_ENTRY_FORMATS, 12304), (WITH_REDIS_8_COMMANDS, 21)]
)
def test_small_hyperloglog_is_sparse_from_format_9(cluster_format, size):
    commands = ["PFADD p a", "PFMERGE m p", "STRLEN p", "STRLEN m", "PFCOUNT m"]
    replies = Replica(Log(format=cluster_format)).run(*map(words, commands))
    assert [parse_reply(reply) for reply in replies[2:]] == [size, size, 1]


@pytest.mark.parametrize("text", ["SET k v IFEQ x", "SET k v ifdne x", "DELEX k IFNE x"])
def test_comparison_needs_read_permission(text):
    args = words(text)
    ((_, access),) = key_accesses_of(TABLE[args[0]], args)
    assert access & READS


@pytest.fixture(scope="module")
def cluster():
    cluster = Cluster(3)
    cluster.elect()
    for mode in ("raft", "paxos", "quorum", "gossip"):
        assert call(cluster, f"KEYSPACE CREATE {mode} REPLICATION {mode}") == b"OK"
    cluster.run(500)
    return cluster


def call(cluster, text, *more):
    return parse_reply(cluster.call(2, (*text.split(), *more), within_ms=3000))


@pytest.mark.parametrize("mode", ["raft", "paxos", "quorum", "gossip"])
def test_conditional_write_works_or_is_rejected_in_each_mode(cluster, mode):
    assert call(cluster, f"SET {mode}:k 1") == b"OK"
    texts = "SET K 2 IFEQ 0|SET K 2 IFEQ 1|MSETEX 1 K 3 XX|DELEX K IFEQ 2|DELIFEQ K 3|HSETEX K FIELDS 1 f v"
    replies = [call(cluster, text.replace(" K ", f" {mode}:k ")) for text in texts.split("|")]
    if mode in ("raft", "paxos"):
        assert replies == [None, b"OK", 1, 0, 1, 1]
    else:
        assert all("not supported" in str(reply) for reply in replies), replies
        assert call(cluster, f"DIGEST {mode}:k") == b"65cd25028f98f158"


def test_gossip_increment_rejects_an_empty_field(cluster):
    assert call(cluster, "HSET gossip:h f", "") == 1
    assert "not an integer" in str(call(cluster, "HINCRBY gossip:h f 1"))


def test_msetex_is_atomic_across_keyspaces(cluster):
    assert call(cluster, "MSETEX 2 a 1 raft:a 1 NX EX 100") == 1
    assert call(cluster, "MSETEX 2 b 2 raft:a 2 NX") == 0
    assert call(cluster, "MGET a b raft:a") == [b"1", None, b"1"]
    assert 0 < call(cluster, "TTL raft:a") <= 100


def test_script_logs_the_generated_id_of_xadd_with_a_policy(cluster):
    script = "return redis.call('XADD', KEYS[1], 'ACKED', 'MAXLEN', 5, '*', 'f', 'v')"
    added = call(cluster, "EVAL", script, 1, "scripted")
    assert call(cluster, "XRANGE scripted - +") == [[added, FIELDS]]


def test_blocked_claim_returns_an_entry_once_it_is_idle(cluster):
    for text in ("XADD q 1 f v", "XGROUP CREATE q g 0", "XREADGROUP GROUP g a STREAMS q >"):
        call(cluster, text)
    ((_, (entry,)),) = call(cluster, "XREADGROUP GROUP g b BLOCK 0 CLAIM 200 STREAMS q >")
    assert entry[0] == b"1-0"
    assert entry[2] >= 200
